# Needs python3 (3.11 or newer), python3-venv and make. Everything else goes into .venv, at the versions of
# constraints.txt, and is installed again only when that file or pyproject.toml changes.
# macOS has GNU make 3.81 and the tools of BSD: use nothing newer, and no option that only GNU's tools have.

# A Python that was compiled without optimizations, as pyenv does by default, is much slower. So if the system has the same
# version, that one is used. PYTHON=... chooses another.
SLOW_VERSION = python3 -c 'import sys, sysconfig; \
    print("--enable-optimizations" in sysconfig.get_config_var("CONFIG_ARGS") or sys.version_info[:2])'
SYSTEM_VERSION = /usr/bin/python3 -c 'import ensurepip, sys; print(sys.version_info[:2])' 2> /dev/null
PYTHON ?= $(shell test "$$($(SLOW_VERSION))" = "$$($(SYSTEM_VERSION) || echo none)" && echo /usr/bin/python3 || echo python3)
VENV := .venv
BIN := $(VENV)/bin
.DEFAULT_GOAL := help
# Many container images set this. Then each of the hundreds of processes that the tests start would compile the project.
unexport PYTHONDONTWRITEBYTECODE
.PHONY: help run shop check test collect test-long test-slow lint docs pictures browser-deps sim quotes invoices stripe mutants mutation chaos chaos-shop hardships deploy-drill redis-libraries redis-suite fuzz costs options security audit upgrade watches scale join bench bench-micro bench-deps clean

help:
	@echo "Every day"
	@echo "  make run              start three store nodes, the services and the pages; show a demo; then open http://127.0.0.1:8000"
	@echo "  make shop             start an empty shop of your own in ./my-shop. The first time: make shop EMAIL=you@example.com"
	@echo "  make check            lint, types, and the tests nearest to your change: an answer in under a minute"
	@echo "  make test             lint, types and all tests"
	@echo "  make docs             a website of all pages, with search and a reference of the Python API, in build/site"
	@echo "  make clean            remove .venv, caches and ./data"
	@echo
	@echo "More ways to run and test"
	@echo "  make run STORES=2     like make run, with a cluster of three nodes for each service"
	@echo "  make lint             ruff, mypy, and the wording of comments and pages"
	@echo "  make test-long        like make test, with more seeds, kills and losses of power"
	@echo "  make test-slow        like make test, while other work takes three quarters of the machine: no test may race the clock"
	@echo "  make pictures         take the screenshots of the docs again (PICTURES='--all build/pictures' takes every page)"
	@echo "  make browser-deps     install Chromium, for the tests in the browser (Debian package; asks for root)"
	@echo
	@echo "Faults and attacks"
	@echo "  make sim              simulated clusters under faults: SEEDS=1000 is a campaign, SEED=123 replays one and tells its story"
	@echo "  make quotes           10,000 random quotes and their refunds against the rules in exact fractions (QUOTES=10000)"
	@echo "  make invoices         the invoices and credit notes of 100 random sales against the schematron of EN 16931 (SALES=100)"
	@echo "  make stripe           our adapter against a Stripe that others wrote, and by Stripe's OpenAPI file (needs Python 3.14 or micromamba)"
	@echo "  make mutants          take the protections out one by one: which seed notices? Writes the table in docs/mutants.md"
	@echo "  make mutation         small faults in the code that decides on money, stock and rights: which one does no test notice?"
	@echo "  make chaos            faults on real nodes under load, and a report with a plot (MINUTES=20 SEED=1 choose how long and which)"
	@echo "  make chaos-shop       shoppers, kills, outages of each service and cluster, a provider that fails; then the auditor (MINUTES=10 SEED=1)"
	@echo "  make hardships        few descriptors, a full disk, new addresses, a restore: how long until a program takes orders again"
	@echo "  make deploy-drill     three machines with TLS and access keys: customers buy while a team renews, replaces and loses things"
	@echo "  make upgrade          a rolling upgrade under load from an earlier commit (FROM=HEAD~1 chooses which)"
	@echo "  make redis-libraries  django, job queues under load and others on the Redis gateway, while the leader is killed every 10 s"
	@echo "  make redis-suite      Redis's own tests and those of fakeredis on the Redis gateway: does one fail that is not known to?"
	@echo "  make costs            search for the requests that cost a node most time and memory (MINUTES=10 SEED=1)"
	@echo "  make fuzz             both services from their own OpenAPI documents, as every kind of caller (MINUTES=20 SEED=1)"
	@echo "  make options          values at the edges for all options of all commands: does one end with a traceback?"
	@echo "  make security         try the attacks of docs/security.md on three nodes and the services (ATTACK=flood MINUTES=10 SEED=1)"
	@echo "  make audit            known vulnerabilities of the packages in constraints.txt"
	@echo
	@echo "Speed and size"
	@echo "  make bench            store, services and peers: one report with plots in build/bench (BENCH='report --quick' or 'compare HEAD')"
	@echo "  make bench-micro      what the hot functions cost, one by one"
	@echo "  make bench-deps       install those peers: etcd, PostgreSQL, Redis, wrk (Debian packages; asks for root)"
	@echo "  make watches          10,000 watches on 100 connections under 2,000 writes/s: complete, in order, within bounds"
	@echo "  make scale            5,000,000 records: memory of a node, rates beside those of 10,000, and how soon a killed node is back"
	@echo "  make join             a node joins three that hold 1 GB, under half of the load that they take: how long, and who notices"

# Both installations use these commands. $(1) is the extras to install. pip's output is shown only when it fails.
# PIP_CONSTRAINT, unlike -c, also holds inside pip's build environments; pysyncobj comes as source and is built there.
# pip would compile the packages on one core, which is half of its time. compileall uses all cores, and
# leaves out large folders that nothing imports.
define install
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
	    || { echo "$(PYTHON) is too old: Python 3.11 or newer is needed (PYTHON=... chooses another)"; exit 1; }
	@test -x $(BIN)/python || { echo "Creating the virtual environment $(VENV) with $(PYTHON)"; $(PYTHON) -m venv $(VENV); } \
	    || { rm -rf $(VENV); echo "Install python3-venv, then try again"; exit 1; }
	@echo "Installing .[$(1)] and what it needs into $(VENV)"
	@PIP_CONSTRAINT=constraints.txt PIP_DISABLE_PIP_VERSION_CHECK=1 $(BIN)/python -m pip install --use-pep517 --no-compile \
	    --editable '.[$(1)]' > $(VENV)/pip.log 2>&1 || { cat $(VENV)/pip.log; exit 1; }
	@$(BIN)/python -W ignore -m compileall -qq -j 0 -x '/(tests?|geodata|carrierdata|typeshed|pip)/' $(VENV)/lib
	@touch $@
endef

$(VENV)/installed-to-run: pyproject.toml constraints.txt
	$(call install,server$(comma)shop)

$(VENV)/installed-to-test: pyproject.toml constraints.txt
	$(call install,server$(comma)shop$(comma)traces$(comma)test$(comma)docs$(comma)bench)
	@touch $(VENV)/installed-to-run

$(VENV)/installed-to-audit: $(VENV)/installed-to-test
	$(call install,audit)

$(VENV)/installed-for-invoices: $(VENV)/installed-to-test
	$(call install,schematron)

comma := ,

# `exec` lets a SIGTERM for make reach the shop. Without it, only the shell ends, and all processes stay.
run: $(VENV)/installed-to-run
	@PATH="$(CURDIR)/$(BIN):$$PATH" exec $(BIN)/python -m services.tools.demo --stores $(or $(STORES),1)

shop: $(VENV)/installed-to-run
	@exec $(BIN)/python -m services.tools.own_shop --email "$$EMAIL"

lint: $(VENV)/installed-to-test
	@echo "ruff check"
	@$(BIN)/ruff check .
	@echo "ruff format --check"
	@$(BIN)/ruff format --check .
	@echo "mypy --strict"
	@$(BIN)/mypy kvstore services bench examples tests/kvstore/client/collection_types.py
	@echo "python -m tests.prose"
	@$(BIN)/python -m tests.prose

# NEAR='--since HEAD~3 --seconds 300' looks at more, which `python -m tests.affected --help` explains.
check: lint
	@echo "python -m tests.affected $(NEAR)"
	@$(BIN)/python -m tests.affected $(NEAR)

# Most tests wait a good deal of their time (for a disk, an election, an end of a lease), so there are more of them at
# once than cores. Clusters of processes and the simulation need more of the processor. So they come last, three at a time.
# If tests/time_limits.py ends a worker, the run ends. A new worker would begin with the same test, and hang again.
SHARED := --dist loadfile --no-loadscope-reorder --max-worker-restart 0
test: $(VENV)/installed-to-test
	@$(MAKE) --no-print-directory -j 2 lint collect
	@echo "pytest, six at a time: what is quick, and the pages in a browser"
	@TMPDIR="$$($(BIN)/python -m tests.in_memory)" \
	    $(BIN)/python -m pytest -n 6 $(SHARED) --ignore=tests/cluster --ignore=tests/simulation
	@echo "pytest, three at a time: clusters and simulation"
	@$(BIN)/python -m pytest -n 3 $(SHARED) tests/cluster tests/simulation

# mypy needs only one core. Meanwhile the other one compiles the tests, which each worker of pytest would do by itself.
collect: $(VENV)/installed-to-test
	@$(BIN)/python -m pytest --collect-only -qq > $(VENV)/collect.log 2>&1 || { cat $(VENV)/collect.log; exit 1; }

test-long:
	@LONG_TESTS=1 $(MAKE) --no-print-directory test

test-slow: $(VENV)/installed-to-test
	@echo "make test, beside work that takes three quarters of every core"
	@$(BIN)/python -m tests.busy $(MAKE) test

docs: $(VENV)/installed-to-test
	@echo "sphinx-build"
	@$(BIN)/sphinx-build -q --fresh-env --fail-on-warning --keep-going -c docs/site . build/site
	@echo "open build/site/index.html"

pictures: $(VENV)/installed-to-test
	@echo "python -m tests.services.pages.pictures $(PICTURES)"
	@$(BIN)/python -m tests.services.pages.pictures $(PICTURES)

# SEED=123 replays one run, SEEDS=1000 is a campaign; NODES=3 or 5 instead of both by turns; SIM='--shrink 123' or any
# other options of the command, which `python -m tests.simulation --help` lists.
SEEDS ?= 1000
NODES ?= both
SIM ?= $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) --nodes $(NODES)
sim: $(VENV)/installed-to-test
	@echo "python -m tests.simulation $(SIM)"
	@$(BIN)/python -m tests.simulation $(SIM)

QUOTES ?= 10000
quotes: $(VENV)/installed-to-test
	QUOTES=$(QUOTES) $(BIN)/python -m pytest -q tests/services/orders/prices/test_calculation.py

SALES ?= 100
invoices: $(VENV)/installed-for-invoices
	$(BIN)/python -m tests.services.orders.invoices.schematron $(SALES) $(or $(SEED),1)

# The other Stripe needs Python 3.14, so it has an environment of its own. If there is no such Python, micromamba gets one.
STRIPE_PYTHON ?= python3.14
STRIPE_WORLD := build/stripe/venv
$(STRIPE_WORLD)/installed: tests/stripe_world/requirements.txt
	@echo "Installing a Stripe for tests into build/stripe"
	@rm -rf build/stripe
	@if $(STRIPE_PYTHON) -c '' 2> /dev/null; then $(STRIPE_PYTHON) -m venv $(STRIPE_WORLD); \
	elif command -v micromamba > /dev/null; then \
	    micromamba create -y -q -p "$(CURDIR)/build/stripe/python" -c conda-forge python=3.14 \
	    && build/stripe/python/bin/python -m venv $(STRIPE_WORLD); \
	else echo "Install Python 3.14 (STRIPE_PYTHON=... names it) or micromamba, then try again"; exit 1; fi
	@PIP_DISABLE_PIP_VERSION_CHECK=1 $(STRIPE_WORLD)/bin/python -m pip install -q -r $<
	@touch $@

stripe: $(VENV)/installed-to-test $(STRIPE_WORLD)/installed
	STRIPE_WORLD=$(STRIPE_WORLD) $(BIN)/python -m pytest -q tests/stripe_world/checks.py

mutants: $(VENV)/installed-to-test
	@echo "python -m tests.simulation.report.mutation_table"
	@$(BIN)/python -m tests.simulation.report.mutation_table

# MUTATION='--count 0 --module leases' adds options, which `python -m tests.mutation --help` lists.
mutation: $(VENV)/installed-to-test
	@echo "python -m tests.mutation --seed $(or $(SEED),1) $(MUTATION)"
	@$(BIN)/python -m tests.mutation --seed $(or $(SEED),1) $(MUTATION)

MINUTES ?= 20
CHAOS_ALL := --minutes $(MINUTES) --seed $(or $(SEED),1) --out build/chaos $(CHAOS)
# CHAOS='--limits product --nodes 5' adds options, which `python -m tests.chaos --help` lists.
chaos: $(VENV)/installed-to-test
	@echo "python -m tests.chaos $(CHAOS_ALL)"
	@$(BIN)/python -m tests.chaos $(CHAOS_ALL)

# HARDSHIPS='--hold 10' is shorter.
hardships: $(VENV)/installed-to-test
	@echo "python -m tests.hardships $(HARDSHIPS)"
	@$(BIN)/python -m tests.hardships $(HARDSHIPS)

# Needs no root where users may make namespaces.
deploy-drill: $(VENV)/installed-to-test
	@echo "python -m tests.drill"
	@$(BIN)/python -m tests.drill

# REDIS='rq bullmq-load --jobs 500' runs only these, and --help lists all of them. Needs npm, ruby-sidekiq, redis-server.
redis-libraries: $(VENV)/installed-to-test
	@echo "python -m tests.redis_suites.libraries --kill-every 10 $(REDIS)"
	@$(BIN)/python -m tests.redis_suites.libraries --kill-every 10 $(REDIS)

# UNITS='type/list multi' runs only these of Redis's own tests. Needs tclsh, and apt to fetch them.
redis-suite: $(VENV)/installed-to-test
	@echo "python -m tests.redis_suites.tcl $(UNITS)"
	@$(BIN)/python -m tests.redis_suites.tcl $(UNITS)
	@test -n "$(UNITS)" || { echo "python -m tests.redis_suites.fakeredis_suite"; \
	    $(BIN)/python -m tests.redis_suites.fakeredis_suite; }

# FUZZ='--service orders --who staff' adds options, which `python -m tests.fuzz --help` lists.
FUZZ_ALL := --minutes $(MINUTES) --seed $(or $(SEED),1) --out build/fuzz $(FUZZ)
fuzz: $(VENV)/installed-to-test
	@echo "python -m tests.fuzz $(FUZZ_ALL)"
	@$(BIN)/python -m tests.fuzz $(FUZZ_ALL)

# COSTS='SORT Txn' searches only for these; --help lists the options.
costs: MINUTES = 10
COSTS_ALL = $(COSTS) --minutes $(MINUTES) --seed $(or $(SEED),1)
costs: $(VENV)/installed-to-test
	@echo "python -m tests.costs $(COSTS_ALL)"
	@$(BIN)/python -m tests.costs $(COSTS_ALL)

options: $(VENV)/installed-to-test
	@echo "python -m tests.cluster.edge_values"
	@$(BIN)/python -m tests.cluster.edge_values

# ATTACK='eavesdrop flood' tries only these. Otherwise malformed HTTP and the packages follow.
security: MINUTES = 1
SECURITY_ALL = $(ATTACK) --minutes $(MINUTES) --seed $(or $(SEED),1)
security: $(VENV)/installed-to-test
	@echo "python -m tests.security $(SECURITY_ALL)"
	@$(BIN)/python -m tests.security $(SECURITY_ALL)
	@test -n "$(ATTACK)" || $(MAKE) --no-print-directory fuzz audit MINUTES=$(MINUTES)

# AUDIT=--required fails if a package could not be looked up.
audit: $(VENV)/installed-to-audit
	@echo "python -m tests.security.packages $(AUDIT)"
	@$(BIN)/python -m tests.security.packages $(AUDIT)

# A rolling upgrade under load from another commit, whose nodes run from its own source.
FROM ?= HEAD~1
# CHAOS_SHOP='--shoppers 50' adds options.
chaos-shop: MINUTES = 10
CHAOS_SHOP_ALL = --minutes $(MINUTES) --seed $(or $(SEED),1) --out build/chaos-shop $(CHAOS_SHOP)
chaos-shop: $(VENV)/installed-to-test
	@echo "python -m tests.chaos_shop $(CHAOS_SHOP_ALL)"
	@$(BIN)/python -m tests.chaos_shop $(CHAOS_SHOP_ALL)

upgrade: $(VENV)/installed-to-test
	@echo "From $(FROM) to this, one node after the other"
	@rm -rf build/previous && mkdir -p build/previous && git archive $(FROM) kvstore | tar -x -C build/previous
	@KVSTORE_PREVIOUS="$(CURDIR)/build/previous" $(BIN)/python -m pytest tests/cluster/test_upgrade.py

watches: $(VENV)/installed-to-test
	@echo "python -m bench watches"
	@$(BIN)/python -m bench watches

# SCALE='--records 100000 --restart-records 50000' and JOIN='--gigabytes 0.1' are smaller; --help lists the others.
scale: $(VENV)/installed-to-test
	@echo "python -m bench.scale $(SCALE)"
	@$(BIN)/python -m bench.scale $(SCALE)

join: $(VENV)/installed-to-test
	@echo "python -m bench.join $(JOIN)"
	@$(BIN)/python -m bench.join $(JOIN)

BENCH ?= report
bench: $(VENV)/installed-to-test
	@echo "python -m bench $(BENCH)"
	@$(BIN)/python -m bench $(BENCH)

bench-micro: $(VENV)/installed-to-test
	@echo "python -m bench micro"
	@$(BIN)/python -m bench micro

BENCH_PACKAGES := etcd-server etcd-client gcc libc6-dev postgresql redis-server redis-tools wrk
SUDO := $(shell test "$$(id -u)" = 0 || echo sudo)
define apt_install
	@echo "Installing $(1)"
	@$(SUDO) apt-get update -q
	@$(SUDO) env DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-install-recommends --no-upgrade $(1)
endef

browser-deps:
	$(call apt_install,chromium fonts-liberation)

bench-deps:
	$(call apt_install,$(BENCH_PACKAGES))
	@echo "Debian may have started these as services. The benchmarks never touch them, but they take CPU: stop them first"

clean:
	@echo "Removing $(VENV), caches and ./data"
	@rm -rf $(VENV) data build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .benchmarks
	@find . -name __pycache__ -type d -prune -exec rm -rf {} +
