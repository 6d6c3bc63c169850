# Everything from a bare machine that has Python 3.11 or later: `make run`, `make test`.
PYTHON ?= python3
BIN = .venv/bin
CONFIG ?= configs/khi-laptop.yaml
# Number of test processes. Use at most one per core: most tests start further processes.
JOBS ?= 2
# Tests start hundreds of interpreters, which must be allowed to cache their bytecode.
TEST_PYTHON = env -u PYTHONDONTWRITEBYTECODE $(BIN)/python
PYTEST = $(TEST_PYTHON) -m pytest
FORKS = --forks
IN_PARALLEL = $(FORKS) -n $(JOBS) --dist loadfile --no-loadscope-reorder
SERIAL_FILES = $(shell grep -rl --include='test_*.py' mark.serial tests)
SKIP = --skip-unchanged
INSTALL = $(BIN)/python -m pip install --quiet --disable-pip-version-check -c constraints.txt

.PHONY: run test test-slow test-all kernels lint docs bench clean

run: .venv/installed
	$(BIN)/billow run $(CONFIG) --page

# The markers are in tests/conftest.py. Each test's time goes to build/reports/.
test: lint kernels
	$(PYTEST) $(IN_PARALLEL) -m "not slow and not serial" --junitxml=build/reports/fast.xml

test-slow: kernels
	$(PYTEST) $(SKIP) $(IN_PARALLEL) -m "slow and not serial" --junitxml=build/reports/slow.xml
	$(PYTEST) $(SKIP) -m serial $(SERIAL_FILES) --junitxml=build/reports/serial.xml

test-all: SKIP =
test-all: FORKS =
test-all: docs test test-slow
	.ci/versions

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
	touch $@

.venv/installed-docs: pyproject.toml .venv/installed
	$(INSTALL) --editable '.[docs]'
	touch $@

clean:
	rm -rf .venv build *.egg-info
