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
# Root's PATH in a container may lack where nft, nsd and unbound are.
export PATH := $(PATH):/usr/sbin:/sbin
# The tests start the program a hundred times; it should be compiled once.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: help venv run quick test test-user test-system soak test-oldest test-old-kernel test-ipvs manifests lock lint suite deep bench parts clean
.PHONY: test-kernel test-hosted test-release test-packaging test-long test-first-steps test-sets-guide test-networks test-deep
.PHONY: test-newest test-pythons test-main test-exhaustive test-matrix test-provider test-small-machine test-two-cores
.PHONY: generate deb dist check-release push-image publish
.DEFAULT_GOAL := help

help:
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST) | expand -t 26

venv: $(VENV)/.run ## install the command as .venv/bin/dnsproxy

run: $(VENV)/.run ## start the proxy on 127.0.0.1:5300 with the demo settings
	@cat config/demo.d/NEXT
	@exec $(BIN)/dnsproxy run --config config/demo.yaml

quick: lint ## lint, and the tests that need no kernel, no network and no random input: a minute
	$(PYTEST) -m "not (kernel or network or hypothesis or fuzz or exhaustive)"

test: ## lint and the main tests; as root, some of them use real nftables
	@tools/parts test
	@$(MAKE) --no-print-directory lint
	@$(MAKE) --no-print-directory test-main

test-exhaustive: $(VENV)/.dev ## further variants of the main tests, and those at full size
	@tools/parts test
	$(PYTEST) -m exhaustive

test-kernel: parts $(VENV)/.dev ## the tests with real nftables that test and test-exhaustive leave out, as root
	$(PYTEST) -m "kernel and not smoke"

# The code that these folders test uses no file, socket or process, so it is the same for every user.
PURE := $(addprefix tests/,cache firewall flow namemanager rules wire) $(filter-out %/transport,$(wildcard tests/proxy/*))
test-user: $(VENV)/.dev ## as root: the main tests as an ordinary user, in a private copy of the checkout
	@tools/parts test
	tools/beside-resolver tools/as-nobody $(PYTEST) $(MAIN_TESTS) $(PURE:%=--ignore=%)

SYSTEM_TESTS ?= tests/system
SYSTEM_PYTEST = $(BIN)/python -m pytest -q --numprocesses=2 --dist=loadgroup --no-loadscope-reorder $(SYSTEM_TESTS)
test-system: $(VENV)/.dev $(BIN)/uv ## the product among real programs such as Docker, in private namespaces, as root
	@tools/parts system
	$(SYSTEM_PYTEST) -m "not (packaging or long or release)"

RELEASE_TESTS := test-packaging test-long test-first-steps test-sets-guide test-networks test-matrix test-provider test-newest test-deep test-pythons test-ipvs test-small-machine test-two-cores test-old-kernel soak
test-release: ## all tests that the gate leaves out, as root; each part is a target too
	DNSPROXY_KERNEL_TESTS=required $(MAKE) --jobs=1 --keep-going $(RELEASE_TESTS)

test-packaging: $(VENV)/.dev $(BIN)/uv ## the files of a release, and the second Debian, as root
	@tools/parts system
	@tools/parts packaging
	$(SYSTEM_PYTEST) -m packaging

test-long: $(VENV)/.dev $(BIN)/uv ## the system tests that take too long for the gate, as root
	@tools/parts system
	$(SYSTEM_PYTEST) -m long

test-first-steps: $(VENV)/.dev ## make run, test, test-kernel and deb on a new Debian 13, as root
	@tools/parts system
	$(BIN)/python -m pytest -q tests/system/test_first_steps.py

test-sets-guide: $(VENV)/.dev $(BIN)/uv ## `init sets` with each DHCP client, and beside other uses, as root
	@tools/parts system
	$(BIN)/python -m pytest -q tests/system/test_sets_guide.py tests/system/test_own_table.py tests/system/test_init_machines.py -m release

test-networks: $(VENV)/.dev ## a machine with NetworkManager that changes its network, as root
	@tools/parts system
	$(BIN)/python -m pytest -q tests/system/test_networks.py

test-matrix: $(VENV)/.dev ## real DNS servers with real clients, directly and through the proxy, as root
	@tools/parts system
	@tools/parts matrix
	$(BIN)/python -m pytest -q tests/system/matrix -m release

test-provider: $(VENV)/.dev ## DynDNS against a real provider, nsupdate.info with BIND, as root
	@tools/parts provider
	$(BIN)/python -m pytest -q tests/system/dyndns

test-newest: $(VENV)/.dev $(BIN)/uv ## the guides for sets and containers on this week's Debian unstable, as root
	@tools/parts system
	$(BIN)/python -m pytest -q tests/system/test_newest.py

test-deep: parts $(VENV)/.dev ## the tests that are too large for every day
	@tools/parts deep
	DNSPROXY_DEEP=1 $(PYTEST) -m deep --timeout=3600
	@tools/parts system
	DNSPROXY_DEEP=1 $(BIN)/python -m pytest -q -m deep tests/system/test_mistakes.py

# Ubuntu 24.04 has 3.12.3, which never frees an interned string. Later releases of 3.12 would hide that.
PYTHONS := 3.12.3 3.13 3.14 3.15
test-pythons: $(PYTHONS:%=test-python-%) ## make test and the exhaustive tests on other Pythons, from conda-forge (PYTHONS="3.12.3 3.13 3.14 3.15")

test-python-%:
	python=$$(tools/conda-python $*) && $(MAKE) test test-exhaustive VENV=$(VENV)/python-$* PYTHON="$$python"

test-main: $(VENV)/.dev
	$(PYTEST) $(MAIN_TESTS)

# The workflow runs in a container, where Docker and the kubelet cannot rely on their control groups.
HOSTED := alerts boot_lookups box chart_objects chart_releases controller firewalld generated guides install isolation kube_watch \
	package package_files python_examples tunnel
test-hosted: ## those system tests that a hosted runner can run, as root
	$(MAKE) test-system test-long test-packaging SYSTEM_TESTS="$(HOSTED:%=tests/system/test_%.py) tests/system/sandbox -k 'not publishing'"

SOAK_SECONDS ?= 1200
SOAK_SEED ?= 1
soak: parts $(VENV)/.dev ## the daemon under steady change, as root: 20 minutes (SOAK_SECONDS=1200 SOAK_SEED=1)
	SOAK_SECONDS=$(SOAK_SECONDS) SOAK_SEED=$(SOAK_SEED) $(BIN)/python -m pytest -qs --tb=short tests/system/test_soak.py

test-oldest: parts $(BIN)/uv ## the tests with the oldest dependencies that pyproject.toml allows
	$(BIN)/uv pip compile --quiet --resolution lowest-direct --no-deps pyproject.toml >$(VENV)/oldest.txt
	$(MAKE) suite VENV=$(VENV)/oldest PINS=$(VENV)/oldest.txt

KERNEL := 5.10
test-old-kernel: parts $(VENV)/.dev ## the demo and the kernel tests on Linux 5.10 (or KERNEL=6.1) in qemu, as root
	$(BIN)/python -m compileall -q dnsproxy tests
	tools/old-kernel $(KERNEL) '$(BIN)/python -m dnsproxy demo && modprobe br_netfilter && \
		$(BIN)/python -m pytest -q --assert=plain --tb=short tests/kernel tests/e2e/test_traffic.py tests/e2e/test_transparent.py \
		tests/e2e/test_flowtable.py'

test-two-cores: parts $(VENV)/.dev ## edits beside a neighbour's busy connection, on Linux 6.1 with two cores in qemu, as root
	$(BIN)/python -m compileall -q dnsproxy tests
	CORES=2 tools/old-kernel 6.1 '$(BIN)/python -m pytest -q --assert=plain --tb=short tests/kernel/test_neighbours_of_an_edit.py'

test-ipvs: $(VENV)/.dev ## the real kube-proxy with IPVS in qemu, as root
	tools/parts system
	$(BIN)/python -m compileall -q dnsproxy tests
	MEMORY=4G tools/old-kernel $(KERNEL) 'modprobe -a br_netfilter dummy ip_vs ip_vs_rr && \
		$(BIN)/python -m pytest -v --assert=plain --tb=short tests/system/test_kube_proxy.py -m release'

test-small-machine: parts $(VENV)/.dev ## another program reloads 100,000 addresses on Linux 5.10 and 6.1 with 1 GB, in qemu
	$(BIN)/python -m pytest -q tests/system/test_small_machine.py

generate: $(VENV)/.run ## write the schemas, the references of settings and options, and the manifests
	$(BIN)/python -m tools.reference
	@export $(WITH_HELM); if command -v helm >/dev/null; then tools/manifests config; \
		else echo "helm is not installed, so the CRDs and manifests stay as they are."; fi

manifests: $(VENV)/.run ## write the CRDs and the plain manifests for Kubernetes; needs helm
	PATH=$(BIN):$$PATH tools/manifests config

lock: $(BIN)/uv ## write requirements/ after a change of dependencies; LOCK=--upgrade takes the newest
	$(COMPILE) --output-file requirements/runtime.txt
	$(COMPILE) --output-file requirements/dev.txt --group dev --constraints requirements/runtime.txt

lint: $(VENV)/.dev ## format, lint, types, import contracts
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/mypy
	$(BIN)/lint-imports

suite: $(VENV)/.dev ## the tests of test, test-exhaustive and test-kernel together
	$(PYTEST)

deep: $(VENV)/.dev ## the tests with 100,000 examples for every property, and full-size attacks
	@tools/parts deep
	DNSPROXY_DEEP=1 $(PYTEST) --timeout=0

# It has an environment of its own. The development tools bring packages that structlog loads if it finds them,
# so the daemon would start slower and take more memory than an installed one.
bench: ## all figures of docs/performance.md, as root: about an hour; BENCH=--quick has queries only
	@tools/parts system
	@tools/parts bench
	@$(MAKE) --silent $(VENV)/bench/.bench VENV=$(VENV)/bench
	$(VENV)/bench/bin/python -m compileall -q dnsproxy
	$(VENV)/bench/bin/python bench/run.py --write docs/performance.md $(BENCH)

# The image is named after the repository, and registries take only small letters.
DIST ?= dist
REPOSITORY ?= dnsproxy
IMAGE = $(if $(REGISTRY),$(shell echo '$(REGISTRY)/$(REPOSITORY)' | tr A-Z a-z))
VERSION = $(shell sed -n 's/^version = "\(.*\)"/\1/p' pyproject.toml)
WITH_HELM = PATH="$(abspath $(BIN)):$${XDG_CACHE_HOME:-$$HOME/.cache}/dnsproxy/conda/bin:$$PATH"
PUBLISH = $(WITH_HELM) IMAGE='$(IMAGE)' VERSION='$(VERSION)' DIST='$(DIST)' tools/release/publish

deb: $(VENV)/.run $(BIN)/uv ## the Debian package for this machine, in dist/
	@PATH="$(abspath $(BIN)):$$PATH" $(BIN)/python tools/release/dist.py --only-deb '$(DIST)'

dist: $(VENV)/.run $(BIN)/uv ## wheel, sdist, Debian packages and chart, with checksums, in dist/
	@tools/parts dist
	@$(WITH_HELM) $(BIN)/python tools/release/dist.py --image '$(IMAGE)' '$(DIST)'

check-release:
	@$(PUBLISH) check

push-image: ## build the image for this machine's architecture, and push it to REGISTRY
	@$(PUBLISH) image

publish: ## after dist, and push-image on amd64 and arm64: push the image for both, and the chart
	@$(PUBLISH) join

parts:
	@tools/parts kernel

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
