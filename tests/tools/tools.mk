# The recipes of docs/jobs.md in the real LLaMA-Factory, ms-swift and verl. CI leaves them out, because the environment is large.
.PHONY: test-tools

# The tests import ptcollect from this folder, with the kernels that were built for .venv.
test-tools: $(INSTALLED) .venv-tools/.installed .venv-tools/verl-packages/.installed
	.venv-tools/bin/python -m pytest -q tests/tools --ignore tests/tools/test_verl.py
	VERL_PACKAGES=.venv-tools/verl-packages $(VENV)/bin/python -m pytest -q tests/tools/test_verl.py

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
