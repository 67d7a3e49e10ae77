# One word per task. `make` alone lists them.

VENV := .venv
BIN := $(VENV)/bin
# Three files at a time, also on two cores: half of the time, a test waits for a timeout, a process or the kernel.
PYTEST := $(BIN)/python -m pytest -q --numprocesses=3 --dist=loadfile
MAIN_TESTS := -m "(not kernel or smoke) and not exhaustive"
PINS := requirements/dev.txt
INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check
COMPILE := $(BIN)/uv pip compile pyproject.toml --quiet --universal --python-version 3.11 --no-annotate \
	--custom-compile-command 'make lock' $(LOCK)
WITH_HELM = PATH="$(abspath $(BIN)):$${XDG_CACHE_HOME:-$$HOME/.cache}/dnsproxy/conda/bin:$$PATH"
# Root's PATH in a container may lack where nft, nsd and unbound are.
export PATH := $(PATH):/usr/sbin:/sbin
# The tests start the program a hundred times; it should be compiled once.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help venv run quick lint test test-exhaustive test-kernel test-user test-system test-release
.PHONY: generate lock bench deb dist clean
.DEFAULT_GOAL := help

help:
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 24

venv: $(VENV)/.run ## install the command as .venv/bin/dnsproxy

run: $(VENV)/.run ## start the proxy on 127.0.0.1:5300 with the demo settings
	@cat config/demo.d/NEXT
	@exec $(BIN)/dnsproxy run --config config/demo.yaml

quick: lint ## lint, and the tests that need no kernel, no network and no random input: a minute
	$(PYTEST) -m "not (kernel or network or hypothesis or fuzz or exhaustive)"

test: ## lint and the main tests; as root, some of them use real nftables
	@tools/parts test
	@$(MAKE) --no-print-directory lint
	$(PYTEST) $(MAIN_TESTS)

test-exhaustive: $(VENV)/.dev ## further variants of the main tests, and those at full size
	@tools/parts test
	$(PYTEST) -m exhaustive

test-kernel: $(VENV)/.dev ## the tests with real nftables that test and test-exhaustive leave out, as root
	@tools/parts kernel
	$(PYTEST) -m "kernel and not smoke"

# The code that these folders test uses no file, socket or process, so it is the same for every user.
PURE := $(addprefix tests/,cache firewall flow namemanager rules sources/documents wire) $(filter-out %/transport,$(wildcard tests/proxy/*))
test-user: $(VENV)/.dev ## as root: the main tests as an ordinary user, in a private copy of the checkout
	@tools/parts test
	tools/beside-resolver tools/as-nobody $(PYTEST) $(MAIN_TESTS) $(PURE:%=--ignore=%)

SYSTEM_TESTS ?= tests/system
test-system: $(VENV)/.dev $(BIN)/uv ## the product among real programs such as Docker, in private namespaces, as root
	@tools/parts system
	$(BIN)/python -m pytest -q --numprocesses=2 --dist=loadgroup --no-loadscope-reorder $(SYSTEM_TESTS) \
		-m "not (packaging or long or release)"

test-release: $(VENV)/.dev $(BIN)/uv ## all tests that the gate leaves out, as root; PARTS="matrix soak" chooses some
	@VENV=$(VENV) tools/test-release $(PARTS)

generate: $(VENV)/.run ## write the schemas, the reference of the settings, and with helm the CRDs and manifests
	$(BIN)/python -m tools.reference
	@export $(WITH_HELM); if command -v helm >/dev/null; then tools/manifests config; \
		else echo "helm is not installed, so the CRDs and manifests stay as they are."; fi

lock: $(BIN)/uv ## write requirements/ after a change of dependencies; LOCK=--upgrade takes the newest
	$(COMPILE) --output-file requirements/runtime.txt
	$(COMPILE) --output-file requirements/dev.txt --group dev --constraints requirements/runtime.txt

lint: $(VENV)/.dev ## format, lint, types, import contracts
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

# It has an environment of its own. The development tools bring packages that structlog loads if it finds them,
# so the daemon would start slower and take more memory than an installed one.
bench: ## all figures of bench/README.md, as root: about an hour; BENCH=--quick has queries only
	@tools/parts system
	@tools/parts bench
	@$(MAKE) --silent $(VENV)/bench/.bench VENV=$(VENV)/bench
	$(VENV)/bench/bin/python -m compileall -q dnsproxy
	$(VENV)/bench/bin/python bench/run.py --write bench/README.md $(BENCH)

DIST ?= dist
deb: $(VENV)/.run $(BIN)/uv ## the Debian package for this machine, in dist/
	@PATH="$(abspath $(BIN)):$$PATH" $(BIN)/python tools/release/dist.py --only-deb '$(DIST)'

dist: $(VENV)/.run $(BIN)/uv ## wheel, sdist, Debian packages and chart, with checksums, in dist/
	@tools/parts dist
	@$(WITH_HELM) $(BIN)/python tools/release/dist.py --image "$$(tools/release/publish name)" '$(DIST)'

clean: ## remove the environment and every cache
	rm -rf $(VENV) .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache dist
	find bench dnsproxy tests -name __pycache__ -prune -exec rm -r {} +

# The environment to run in, and the one to develop in; made again when the project's settings change.
$(VENV)/.run: pyproject.toml $(PINS)
	@echo "Making the environment in $(VENV) ..."
	@python=$$(tools/python) && "$$python" -m venv $(VENV)
	@$(INSTALL) --upgrade 'pip>=25.1'
	@$(INSTALL) --constraint $(PINS) --editable .
	@touch $@

$(VENV)/.dev: $(VENV)/.run
	@$(INSTALL) --constraint $(PINS) --group dev
	@touch $@

$(VENV)/.bench: $(VENV)/.run
	@$(INSTALL) --constraint $(PINS) --group bench
	@touch $@

# Not after $(VENV)/.run: that cannot be made while the pins contradict pyproject.toml.
$(BIN)/uv:
	@python=$$(tools/python) && "$$python" -m venv $(VENV)
	@$(INSTALL) uv
