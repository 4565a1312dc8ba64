# The recipes of docs/jobs.md in the real LLaMA-Factory, ms-swift, verl, axolotl and torchrec.
# CI leaves them out, because the environments are large.
.PHONY: test-tools test-axolotl test-torchrec

# The tests import ptcollect from this folder, with the kernels that were built for .venv.
test-tools: $(INSTALLED) .venv-tools/.installed .venv-tools/verl-packages/.installed test-axolotl test-torchrec
	.venv-tools/bin/python -m pytest -q tests/tools $(patsubst %,--ignore tests/tools/test_%.py,axolotl torchrec verl)
	VERL_PACKAGES=.venv-tools/verl-packages $(VENV)/bin/python -m pytest -q tests/tools/test_verl.py

# These two need only .venv and a folder of packages.
test-axolotl: $(INSTALLED) $(VENV)/axolotl-packages/.installed
	AXOLOTL_PACKAGES=$(VENV)/axolotl-packages $(RUN) pytest -q tests/tools/test_axolotl.py

test-torchrec: $(INSTALLED) $(VENV)/torchrec-packages/.installed
	PYTHONPATH=$(VENV)/torchrec-packages $(RUN) pytest -q tests/tools/test_torchrec.py

# axolotl declares Python 3.12 or newer, but what the test runs also works on 3.11.
$(VENV)/axolotl-packages/.installed: tests/tools/requirements-axolotl.txt | $(INSTALLED)
	rm -rf $(@D)
	$(RUN) $(PIP_INSTALL) --no-deps --ignore-requires-python --target $(@D) -r $<
	@touch $@

$(VENV)/torchrec-packages/.installed: tests/tools/requirements-torchrec.txt | $(INSTALLED)
	rm -rf $(@D)
	$(RUN) $(PIP_INSTALL) --no-deps --target $(@D) -r $<
	@touch $@

# verl excludes the other tools' release of transformers.
.venv-tools/verl-packages/.installed: tests/tools/requirements-verl.txt $(INSTALLED) .venv-tools/.installed
	$(VENV)/bin/python -m $(PIP_INSTALL) --no-compile --no-deps --upgrade --target $(@D) -r $<
	@touch $@

# ms-swift needs a newer release of datasets than LLaMA-Factory allows, so it gets one outside site-packages.
.venv-tools/.installed: tests/tools/requirements.txt
	$(call create_venv,.venv-tools,$(PYTHON))
	.venv-tools/bin/python -m $(PIP_INSTALL) --no-compile -r $<
	.venv-tools/bin/python -m $(PIP_INSTALL) --no-deps --upgrade --target .venv-tools/swift-packages datasets==4.8.4
	@rm -f .venv-tools/.incomplete
	@touch $@
