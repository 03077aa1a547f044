# Requires Python (3.11 to 3.14), python3-venv and make. Everything else is installed into .venv at the versions
# pinned in constraints.txt, and reinstalled only when that file, pyproject.toml, Python or this folder's path changes.
# deploy/venv.sh chooses the interpreter. Override it with PYTHON=...
# macOS ships GNU make 3.81 and the BSD tools, so avoid newer features and GNU-only options.
# Run scripts with `sh`, because unpacking a ZIP may drop their executable bits.

VENV := .venv
BIN := $(VENV)/bin
.DEFAULT_GOAL := help
# Many container images set this, which would force hundreds of test subprocesses to recompile the project.
unexport PYTHONDONTWRITEBYTECODE
.PHONY: help run shop move check test test-integration coverage lint docs verify sim chaos bench browser-deps bench-deps clean _always _clusters _mypy _ruff

help:
	@echo "Common tasks"
	@echo "  make run              start three nodes and the demo shop at http://127.0.0.1:8000"
	@echo "  make shop             start your own shop in ./my-shop. On the first run: make shop EMAIL=you@example.com"
	@echo "  make shop RESTORE=DIR restore ./my-shop from its backups. Add KEYS=FILE, and optionally AT=2030-01-31T13:00:00Z"
	@echo "                        Add TRIAL=1 to rehearse with a copy that has emails, webhooks, payments and backups disabled"
	@echo "  make move             retire ./my-shop on this machine, before you copy it to a server"
	@echo "  make check            run lint, type checks and the tests nearest to your change (usually under a minute)"
	@echo "  make test             run ruff and the quick tests of every part (a few minutes)"
	@echo "  make test-integration run mypy and the remaining tests, except those marked slow"
	@echo "  make docs             regenerate docs/reference, and build the documentation in build/site"
	@echo "  make clean            remove .venv, caches, ./build and ./dist"
	@echo
	@echo "More ways to run and test"
	@echo "  make run STORES=2     like make run, with a cluster of three nodes for each service"
	@echo "  make lint             run ruff and mypy"
	@echo "  make coverage         measure the branch coverage of the tests into build/coverage (fastest with PYTHON=python3.14)"
	@echo "  make verify NAME=shop run a group of long campaigns with random seeds: store, shop, deploy or redis (default: all)"
	@echo "  make verify NAME=fuzz run one campaign (options: SIZE=5 SEED=7 OPTIONS='--who staff'; NAME=--help lists them all)"
	@echo "  make sim              simulate clusters under faults (SEEDS=1000 runs that many; SEED=123 replays one and prints its events)"
	@echo "  make chaos            inject faults into real nodes under load, and write a report (options: MINUTES=20 SEED=1)"
	@echo "  make bench            measure the store, a failover and the sale roughly, in about two minutes"
	@echo "                        After make bench-deps, BENCH=report compares with peers (or 'report --quick', or 'compare HEAD')"
	@echo
	@echo "Debian packages (these call sudo themselves)"
	@echo "  make browser-deps     install Chromium for the browser tests"
	@echo "  make bench-deps       install the benchmarks' peers and tools, such as etcd, PostgreSQL, Patroni and django-oscar"

# Installs the store, the shop and the dependency groups named in $(1). pip's output is shown only when it fails.
# The pinned pip is installed first, because the one that comes with Python 3.11 does not support --group.
# pysyncobj is distributed as source and built in an isolated environment, hence --build-constraint.
# pip would spend half its time byte-compiling on one core. compileall uses every core, and skips large directories that
# are rarely imported.
PIP := sh deploy/venv.sh install $(VENV) --constraint constraints.txt --no-compile
PACKAGES := --editable '.[server]' --editable deploy/kvstore-shop
UNCOMPILED := /(tests?|geodata|carrierdata|typeshed|pip|mypyc?|stripe|fontTools|setuptools)/
REPEAT = $(subst ','\'',$(strip $(MAKECMDGOALS) $(filter-out PYTHON=%,$(MAKEOVERRIDES))))
define install
	@echo "Installing the store and the dependencies of $(1) into $(VENV)"
	@{ $(PIP) pip && $(PIP) --build-constraint constraints.txt $(PACKAGES) $(addprefix --group=,$(1)); } \
	    > $(VENV)/pip.log 2>&1 || { cat $(VENV)/pip.log; sh deploy/venv.sh explain $(VENV) '$(REPEAT)'; exit 1; }
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x '$(UNCOMPILED)' $(VENV)/lib
	@touch $@
endef

# Root's files would break a user's shop or environment. Without sudo, root may use any environment, because containers
# often mount a checkout that belongs to another user. Under sudo, only `make verify`, root's own shop and a restore
# that creates one may use a user's environment.
PROTECTED := $(if $(SUDO_USER),$(VENV))
shop move: PROTECTED := $(or $(wildcard my-shop),$(if $(RESTORE),,$(PROTECTED)))
verify: PROTECTED :=

$(VENV)/python-version: _always
	@test "$$(id -u)" != 0 || test ! -e "$(PROTECTED)" || test -O "$(PROTECTED)" \
	    || { echo "$(PROTECTED) belongs to another user. Run this command as that user, without sudo." >&2; exit 1; }
	@sh deploy/venv.sh prepare $(VENV) $(if $(findstring command line,$(origin PYTHON)),"$$PYTHON")

REQUIREMENTS := pyproject.toml deploy/kvstore-shop/pyproject.toml constraints.txt
$(VENV)/installed-to-run: $(REQUIREMENTS) $(VENV)/python-version
	$(call install,shop)

$(VENV)/installed-to-test: $(REQUIREMENTS) $(VENV)/python-version
	$(call install,shop traces test docs bench)
	@touch $(VENV)/installed-to-run

$(VENV)/installed-to-audit: $(VENV)/installed-to-test
	$(call install,audit)

$(VENV)/installed-for-invoices: $(VENV)/installed-to-test
	$(call install,schematron)

$(VENV)/installed-for-peers: $(VENV)/installed-to-test
	$(call install,oscar)

# `exec` lets a SIGTERM sent to make reach the shop. Otherwise only the shell would exit, orphaning its children.
# The variable makes the shop's messages suggest make's targets instead of `kvstore-shop`.
SHOP := SHOP_RUN_BY_MAKE=1 exec $(BIN)/python -m services
run: $(VENV)/installed-to-run
	@$(SHOP) demo --stores $(or $(STORES),1)

# An override counts only on the command line, so that an exported variable cannot repeat it unnoticed.
ONLY_COPY :=
ONLY_COPY_OPTION := $(if $(filter 1,$(ONLY_COPY)),--only-copy)
shop: $(VENV)/installed-to-run
ifneq ($(filter-out 1,$(TRIAL)),)
	@echo "TRIAL must be 1. Omit it to run the real shop" >&2; exit 2
else ifeq ($(origin RESTORE),command line)
	@$(if $(SUDO_USER),PYTHONDONTWRITEBYTECODE=1) $(SHOP) restore --from "$$RESTORE" \
	    --keys "$${KEYS:-my-shop/backup-keys}" $(if $(AT),--at "$$AT") $(if $(REVISION),--revision "$$REVISION") \
	    $(if $(filter 1,$(ALLOW_UNAUTHENTICATED)),--allow-unauthenticated) \
	    $(if $(filter 1,$(ALLOW_DATA_LOSS)),--allow-data-loss) \
	    $(if $(filter-out 0,$(KEEP_CURRENT_FILES)),--keep-current-files) $(if $(HISTORY),--history "$$HISTORY") \
	    $(if $(filter 1,$(ALLOW_OLDER_FILES)),--allow-older-files) $(if $(TRIAL),--trial) $(ONLY_COPY_OPTION)
else ifeq ($(origin TRIAL),command line)
	@echo "TRIAL=1 requires RESTORE=DIR. To start a trial that is already restored, run: make shop" >&2; exit 2
else
	@$(SHOP) start --email "$$EMAIL" $(ONLY_COPY_OPTION)
endif

move: $(VENV)/installed-to-run
	@$(SHOP) move

lint: _ruff _mypy

_ruff: $(VENV)/installed-to-test
	@echo "ruff check"
	@$(BIN)/ruff check .
	@echo "ruff format --check"
	@$(BIN)/ruff format --check .

_mypy: $(VENV)/installed-to-test
	@echo "mypy --strict"
	@$(BIN)/mypy kvstore services demo bench examples tests/kvstore/client/collection_types.py \
		tests/services/orders/rules/draft_types.py

# NEAR='--since HEAD~3 --seconds 300' selects more tests. See `python -m tests.affected --help`.
check: lint
	@echo "python -m tests.affected $(NEAR)"
	@$(BIN)/python -m tests.affected $(NEAR)

# Use more workers than cores, because tests spend much of their time waiting for disks, elections and lease expiry.
# Each worker costs about 8 s of CPU time to collect the tests, so add one only where the cores would be idle.
# Never restart a worker killed by tests/support/time_limits.py, because it would hang on the same test again.
SELECTED := $(if $(LONG_TESTS),-m '')
SHARED := --dist loadfile --no-loadscope-reorder --max-worker-restart 0 $(SELECTED) $(PYTEST_OPTIONS)
PYTEST = $(if $(LONG_TESTS),,PYTHONHASHSEED=0) $(BIN)/python -m pytest -n $(1) $(SHARED)
IN_MEMORY := TMPDIR="$$($(BIN)/python -m tests.support.in_memory)"

# In a fresh clone, compile the code once, instead of in every pytest worker.
$(VENV)/tests-compiled: $(VENV)/installed-to-test
	@echo "Compiling the tests"
	@$(BIN)/python -m compileall -q -j 0 kvstore services
	@$(BIN)/python -m pytest --collect-only -qq > $(VENV)/collect.log 2>&1 || { cat $(VENV)/collect.log; exit 1; }
	@touch $@

# tests/support/tiers.py assigns each test to one of the next two targets.
test: _ruff $(VENV)/tests-compiled
	@echo "pytest (4 workers): the quick tests"
	@$(IN_MEMORY) $(call PYTEST,4) --tier quick
	@echo "Not run: mypy, and the tests that take longer or need other programs. To run them: make test-integration"

test-integration: $(VENV)/tests-compiled
	@$(MAKE) --no-print-directory -j 2 _mypy _clusters
	@echo "pytest (6 workers): the other integration tests"
	@$(IN_MEMORY) $(call PYTEST,6) --tier integration --ignore=tests/cluster --ignore=tests/campaigns/simulation
	@test -n "$(LONG_TESTS)" || echo "Not run: the tests marked slow. To include them: make verify NAME=test-long"

_clusters:
	@echo "pytest (4 workers): cluster and simulation tests, in parallel with mypy"
	@$(call PYTEST,4) --tier integration tests/cluster tests/campaigns/simulation

# Every process of this virtual environment is measured while the hook exists: see bench/rig/process_coverage.py.
# The report is written even if tests fail. TESTS=tests/kvstore/raft selects tests.
COVERAGE := build/coverage
COVERAGE_PYTHON := $(COVERAGE)/venv/bin/python
COVERAGE_HOOK := "$$(echo $(COVERAGE)/venv/lib/python3*/site-packages)/coverage_hook.pth"
coverage:
	@rm -rf $(COVERAGE_HOOK) $(COVERAGE)/data $(COVERAGE)/html $(COVERAGE)/report.txt
	@$(MAKE) --no-print-directory VENV=$(COVERAGE)/venv $(COVERAGE)/venv/installed-to-test
	@mkdir $(COVERAGE)/data
	@ln -sf "$$PWD/bench/rig/process_coverage.py" "$$(dirname $(COVERAGE_HOOK))/coverage_hook.py"
	@echo 'import coverage_hook; coverage_hook.start()' > $(COVERAGE_HOOK)
	@echo "pytest (4 workers), with coverage"
	@$(COVERAGE_PYTHON) -m pytest -n 4 $(SHARED) $(TESTS); status=$$?; \
	    rm $(COVERAGE_HOOK) \
	    && $(COVERAGE_PYTHON) -m coverage combine --quiet \
	    && $(COVERAGE_PYTHON) -m coverage report > $(COVERAGE)/report.txt \
	    && grep ^TOTAL $(COVERAGE)/report.txt \
	    && $(COVERAGE_PYTHON) -m coverage html --directory $(COVERAGE)/html \
	    && exit $$status

docs: $(VENV)/installed-to-test
	@echo "python -m docs.site.generate docs/reference"
	@$(BIN)/python -m docs.site.generate docs/reference
	@echo "sphinx-build"
	@$(BIN)/sphinx-build -q --fresh-env --fail-on-warning --keep-going -c docs/site . build/site
	@echo "open build/site/index.html"

# tests/campaigns/verify/campaigns.py lists the campaigns.
# Accept these variables only from the command line, because some systems set NAME in the environment.
NAME :=
SIZE :=
OPTIONS :=
verify: $(VENV)/installed-to-test
	@exec $(BIN)/python -m tests.campaigns.verify $(NAME) $(if $(SIZE),--size $(SIZE)) $(if $(SEED),--seed $(SEED)) \
	    --options='$(subst ','\'',$(OPTIONS))'

# SEED=123 replays one run, and SEEDS=1000 runs a campaign. NODES=3 fixes the initial size, which the seed otherwise
# chooses. SIM='--shrink 123' passes other options; see `python -m tests.campaigns.simulation --help`.
SEEDS ?= 1000
SIM ?= $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) $(if $(NODES),--nodes $(NODES))
sim: $(VENV)/installed-to-test
	@echo "python -m tests.campaigns.simulation $(SIM)"
	@$(BIN)/python -m tests.campaigns.simulation $(SIM)

# The Stripe emulator has its own environment because it needs Python 3.14, which micromamba installs if necessary.
STRIPE_PYTHON ?= python3.14
STRIPE_WORLD := build/stripe/venv
$(STRIPE_WORLD)/installed: tests/campaigns/stripe_world/requirements.txt $(VENV)/python-version
	@echo "Installing the Stripe emulator into build/stripe"
	@rm -rf build/stripe
	@if $(STRIPE_PYTHON) -c '' 2> /dev/null; then $(STRIPE_PYTHON) -m venv $(STRIPE_WORLD); \
	elif command -v micromamba > /dev/null; then \
	    micromamba create -y -q -p "$$PWD/build/stripe/python" -c conda-forge python=3.14 \
	    && build/stripe/python/bin/python -m venv $(STRIPE_WORLD); \
	else echo "Install micromamba or Python 3.14 (select it with STRIPE_PYTHON=...), then try again"; exit 1; fi
	@sh deploy/venv.sh install $(STRIPE_WORLD) -q -r $<
	@touch $@

MINUTES ?= 20
CHAOS_ALL := --minutes $(MINUTES) --seed $(or $(SEED),1) --out build/chaos $(CHAOS)
# CHAOS='--limits product --nodes 5' passes extra options. See `python -m tests.campaigns.chaos --help`.
chaos: $(VENV)/installed-to-test
	@echo "python -m tests.campaigns.chaos $(CHAOS_ALL)"
	@$(BIN)/python -m tests.campaigns.chaos $(CHAOS_ALL)

BENCH ?= rough
bench: $(VENV)/installed-to-test
	@echo "python -m bench $(BENCH)"
	@$(BIN)/python -m bench $(BENCH)

BENCH_PACKAGES := caddy etcd-server etcd-client gcc libc6-dev nginx postgresql redis-server redis-tools sqlite3 strace time wrk
SUDO := $(shell test "$$(id -u)" = 0 || echo sudo)
define apt_install
	@echo "Installing $(1)"
	@$(SUDO) apt-get update -q
	@$(SUDO) env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends --no-upgrade $(1)
endef

browser-deps:
	$(call apt_install,chromium fonts-liberation)

# These peers have their own environments, outside our pins. For example, python-etcd3 needs an old protobuf.
define install_peer
	@echo "Installing $< into $(@D)"
	@$(BIN)/python -m venv --clear $(@D)
	@sh deploy/venv.sh install $(@D) -q -r $<
	@touch $@
endef

build/etcd-clients/%/installed: bench/peers/%.txt $(VENV)/python-version
	$(install_peer)

build/patroni/installed: bench/peers/patroni.txt $(VENV)/python-version
	$(install_peer)

PEER_ENVIRONMENTS := etcd-clients/aetcd etcd-clients/python-etcd3 patroni
bench-deps: $(VENV)/installed-for-peers $(PEER_ENVIRONMENTS:%=build/%/installed)
	$(call apt_install,$(BENCH_PACKAGES))
	@echo "Debian may have started these as services. Stop them before benchmarking: they are not used, but compete for CPU"

# Remove only what a command can rebuild. ./data holds a database, and .benchmarks holds saved measurements.
clean:
	@sh deploy/venv.sh clean $(VENV)
	@echo "Removing caches, ./build and ./dist"
	@rm -rf build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
