# The recipes of docs/jobs.md in the real LLaMA-Factory and ms-swift. CI leaves them out, because the environment is large.
.PHONY: test-tools

# The tests import ptcollect from this folder, with the kernels that were built for .venv.
test-tools: $(INSTALLED) .venv-tools/.installed
	.venv-tools/bin/python -m pytest -q tests/tools

# ms-swift needs a newer release of datasets than LLaMA-Factory allows, so it gets one outside site-packages.
.venv-tools/.installed: tests/tools/requirements.txt
	$(call create_venv,.venv-tools,$(PYTHON))
	.venv-tools/bin/python -m $(PIP_INSTALL) --no-compile -r $<
	.venv-tools/bin/python -m $(PIP_INSTALL) --no-deps --upgrade --target .venv-tools/swift-packages datasets==4.8.4
	@rm -f .venv-tools/.incomplete
	@touch $@
