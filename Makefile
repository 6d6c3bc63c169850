# Everything from a bare machine that has Python 3.14: `make run`, `make test`.
PYTHON ?= python$(file < .python-version)
BIN = .venv/bin
CONFIG ?= configs/first-run.yaml
# Number of test processes. Use at most one per core: most tests start further processes.
JOBS ?= 2
# Tests start hundreds of interpreters, which must be allowed to cache their bytecode.
TEST_PYTHON = env -u PYTHONDONTWRITEBYTECODE $(BIN)/python
PYTEST = $(TEST_PYTHON) -m pytest
IN_PARALLEL = -n $(JOBS) --dist loadfile --no-loadscope-reorder
NOT_FAST = medium or slow or release
SERIAL_FILES = $(shell grep -rl --include='test_*.py' mark.serial tests)
PIP = $(BIN)/python -m pip install --quiet --disable-pip-version-check
INSTALL = $(PIP) -c constraints.txt
# The last PyTorch with TorchScript, which the export of that name and torch_geometric need.
OLD_TORCH = .venv/torch-2.15
TORCHSCRIPT_FILES = $(shell grep -rl --include='test_*.py' mark.torchscript tests)
TORCHSCRIPT = PYTHONPATH=$(CURDIR)/$(OLD_TORCH) $(PYTEST) $(IN_PARALLEL) -m torchscript

.PHONY: run test test-fast test-slow test-all kernels lint docs bench clean

run: .venv/installed
	$(BIN)/billow run $(CONFIG) --page

# mypy uses one core, so the tests start beside it.
test: .venv/installed-test
	$(MAKE) --no-print-directory --keep-going --jobs=2 lint test-fast

# The markers are in tests/support/schedule.py. Each test's time goes to build/reports/.
test-fast: kernels
	$(PYTEST) --forks $(IN_PARALLEL) -m "not ($(NOT_FAST) or torchscript)" \
		--junitxml=build/reports/fast.xml

test-slow: kernels $(OLD_TORCH)
	$(PYTEST) --ci -m serial $(SERIAL_FILES) --junitxml=build/reports/serial.xml
	$(TORCHSCRIPT) --ci $(TORCHSCRIPT_FILES) --junitxml=build/reports/torchscript.xml
	$(PYTEST) --ci --forks $(IN_PARALLEL) -m "($(NOT_FAST)) and not (serial or torchscript)" \
		--junitxml=build/reports/slow.xml

test-all: kernels $(OLD_TORCH) lint docs
	$(PYTEST) -m serial $(SERIAL_FILES)
	$(TORCHSCRIPT) $(TORCHSCRIPT_FILES)
	$(PYTEST) $(IN_PARALLEL) -m "not (serial or torchscript)"

kernels: .venv/installed-test
	$(TEST_PYTHON) -m tests.support.compile_kernels

lint: .venv/installed-test
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/lint-imports --no-cache
	$(BIN)/mypy

docs: .venv/installed-docs
	$(BIN)/sphinx-build --quiet --fresh-env --fail-on-warning --conf-dir docs . build/html

bench: .venv/installed-test
	$(BIN)/billow bench workflow

.venv/installed: pyproject.toml constraints.txt
	$(PYTHON) -m venv .venv
	$(INSTALL) --editable .
	touch $@

.venv/installed-test: pyproject.toml .venv/installed
	$(INSTALL) --editable '.[test]'
	$(INSTALL) --no-deps --upgrade --target .venv/adios2-2.12 'adios2==2.12.*'
	touch $@

$(OLD_TORCH): | .venv/installed
	$(PIP) --target $@ 'torch==2.15.*'

.venv/installed-docs: pyproject.toml .venv/installed
	$(INSTALL) --editable '.[docs]'
	touch $@

clean:
	rm -rf .venv build *.egg-info
