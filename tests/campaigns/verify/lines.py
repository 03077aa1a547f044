"""The lines of `make verify`. To add a campaign or an outside suite, add its line to `LINES`."""

from __future__ import annotations

from typing import Final, NamedTuple


class Line(NamedTuple):
    """One campaign or suite. `command` and `says` may name `{size}` and `{seed}`."""

    name: str
    says: str  # the size of a run, for the page
    command: str  # for `sh`, in the root of the checkout; `python` is that of .venv
    paths: tuple[str, ...]  # the files and folders that it tests and is made of; `code.py` adds what they import
    minutes: int  # about how long it takes on two cores
    size: int = 0  # of a full run; 0 if it has only one size
    needs: tuple[str, ...] = ()  # programs
    install: str = ""  # a command that gets what it needs from the network
    unless: str = ""  # what is missing if the command ends with `NOT_RUN`


_STORE = ("kvstore",)
_SHOP = ("kvstore", "services", "demo")
_ALL = ("kvstore", "services", "demo", "bench", "examples", "deploy", "tests")
_REDIS = ("kvstore", "tests/campaigns/redis_suites")
_PYTEST = ("tests/conftest.py", "tests/support/time_limits.py")
_QUOTES = "tests/services/orders/prices/test_calculation.py"
_WATCHES = "tests/cluster/clients/test_many_watches.py"
_LIBRARIES = "python -m tests.campaigns.redis_suites.libraries"


def _call(module: str, function: str, argument: str = "") -> str:
    return f"python -c 'from tests.campaigns.redis_suites.{module} import {function}; {function}({argument})'"


_PACKAGES, _BULLMQ = _call("packages", "python_with_libraries"), _call("packages", "node_with_bullmq")


def _under_load(name: str, install: str, *needs: str) -> Line:
    command = f"{_LIBRARIES} --kill-every 10 {name} --jobs {{size}}"
    return Line(name, "{size} jobs", command, _REDIS, 5, 20_000, needs, install)


# The quick lines come first. If a size is smaller than the default of its command, that default takes too long.
LINES: Final = (
    Line(
        "audit", "all packages", "python -m tests.campaigns.security.packages",
        ("tests/campaigns/security/packages.py",), 1,
        install="make .venv/installed-to-audit", unless="the database of vulnerabilities cannot be reached",
    ),
    Line(
        "quotes", "{size} quotes", f"QUOTES={{size}} python -m pytest -q {_QUOTES}",
        (*_SHOP, *_PYTEST, "tests/services/conftest.py", _QUOTES), 1, 10_000,
    ),
    Line(
        "invoices", "{size} sales, seed {seed}", "python -m tests.services.orders.invoices.schematron {size} {seed}",
        (*_SHOP, "tests/services/orders/invoices"), 1, 100, install="make .venv/installed-for-invoices",
    ),
    Line(
        "languages", "German and Chinese", "python -m pytest -q tests/campaigns/languages/checks.py",
        (*_SHOP, *_PYTEST, "tests/campaigns/languages"), 1, needs=("chromium",),
    ),
    Line(
        "stripe", "all checks",
        'STRIPE_WORLD="$PWD/build/stripe/venv" python -m pytest -q tests/campaigns/stripe_world/checks.py',
        (*_SHOP, *_PYTEST, "tests/campaigns/stripe_world"), 2, install="make build/stripe/venv/installed",
    ),
    Line(
        "typed-client", "one sale", "python -m pytest -q tests/campaigns/typed_client/checks.py",
        (*_SHOP, *_PYTEST, "tests/campaigns/typed_client"), 1, needs=("npm", "chromium"),
        install="mkdir -p build/typed-client && cp tests/campaigns/typed_client/package.json build/typed-client"
        " && npm install --prefix build/typed-client --no-package-lock --ignore-scripts --no-audit --no-fund",
    ),
    Line(
        "upgrade", "from ec833804",
        "rm -rf build/previous && mkdir -p build/previous"
        " && git archive ec833804 kvstore services | tar -x -C build/previous"
        ' && KVSTORE_PREVIOUS="$PWD/build/previous" python -m pytest tests/cluster/test_earlier_release.py',
        (*_SHOP, *_PYTEST, "tests/cluster/test_earlier_release.py"), 2,
    ),
    Line("deploy-drill", "the whole drill", "python -m tests.campaigns.drill",
         (*_SHOP, "deploy", "tests/campaigns/drill"), 2),
    Line("hardships", "{size} s each", "python -m tests.campaigns.hardships --hold {size}",
         (*_STORE, "tests/campaigns/hardships"), 4, 60),
    Line(
        "options", "all options", "python -m tests.cluster.commands.edge_values",
        (*_SHOP, "tests/cluster/commands/edge_values.py"), 5,
    ),
    Line(
        "security", "all attacks, {size} min of malformed input, seed {seed}",
        "python -m tests.campaigns.security --minutes {size} --seed {seed}", (*_ALL, "docs/operate/security.md"), 4, 1,
    ),
    Line(
        "one-machine", "from the installation to a restore", "python -m tests.campaigns.one_machine",
        (*_SHOP, "deploy", "tests/campaigns/one_machine", "docs/shop/start.md"), 12,
        needs=("debootstrap", "systemd-nspawn", "slirp4netns", "chromium"), unless="it needs root",
    ),
    Line("watches", "{size} watches", f"WATCHES={{size}} python -m pytest -q {_WATCHES}",
         (*_STORE, *_PYTEST, _WATCHES), 2, 10_000),
    Line(
        "redis-service", "{size} s", "python -m tests.campaigns.redis_suites.service --seconds {size}",
        (*_REDIS, "examples"), 2, 60, ("wrk",),
    ),
    Line(
        "redis-monitoring", "both tools", f"{_LIBRARIES} monitoring", _REDIS, 1,
        needs=("prometheus-redis-exporter", "redis-cli"),
    ),
    Line(
        "redis-libraries", "all libraries", f"{_LIBRARIES} --kill-every 10 light", _REDIS, 4,
        needs=("npm",), install=f"{_PACKAGES} && {_BULLMQ}",
    ),
    _under_load("bullmq-load", _BULLMQ, "npm"),
    _under_load("sidekiq-load", "", "sidekiq"),
    _under_load("celery-load", _PACKAGES),
    _under_load("rq-load", _PACKAGES),
    Line(
        "bullmq-speed", "{size} jobs", f"{_LIBRARIES} bullmq-speed --jobs {{size}}", _REDIS, 5, 20_000,
        ("npm", "redis-server"), _BULLMQ,
    ),
    Line(
        "redis-suite", "all units", "python -m tests.campaigns.redis_suites.upstream.tcl", _REDIS, 20,
        needs=("tclsh",), install=_call("upstream.tcl", "fetch"),
    ),
    Line(
        "fakeredis", "all files", "python -m tests.campaigns.redis_suites.upstream.fakeredis_suite", _REDIS, 10,
        install=_call("upstream.fakeredis_suite", "fetch", "0"),
    ),
    Line(
        "mutants", "all mutants", "python -m tests.campaigns.simulation.report.mutation_table",
        (*_STORE, "tests/campaigns/simulation"), 5,
    ),
    Line(
        "sim", "{size} seeds from {seed}", "python -m tests.campaigns.simulation --seeds {size} --first {seed}",
        (*_STORE, "tests/campaigns/simulation"), 22, 200,
    ),
    # On two slow cores, 400 seeds do not fit into the time limit of one line.
    Line(
        "sim-more", "{size} seeds from {seed} + {size}",
        "python -m tests.campaigns.simulation --seeds {size} --first $(({seed} + {size}))",
        (*_STORE, "tests/campaigns/simulation"), 22, 200,
    ),
    Line(
        "costs", "{size} min, seed {seed}", "python -m tests.campaigns.costs --minutes {size} --seed {seed}",
        (*_STORE, "tests/campaigns/costs"), 11, 10,
    ),
    Line(
        "chaos", "{size} min, seed {seed}", "python -m tests.campaigns.chaos --minutes {size} --seed {seed}",
        (*_STORE, "tests/campaigns/chaos"), 22, 20,
    ),
    Line(
        "chaos-shop", "{size} min, seed {seed}", "python -m tests.campaigns.chaos_shop --minutes {size} --seed {seed}",
        (*_SHOP, "tests/campaigns/chaos_shop"), 12, 10,
    ),
    Line(
        "fuzz", "{size} min, seed {seed}", "python -m tests.campaigns.fuzz --minutes {size} --seed {seed}",
        (*_SHOP, "tests/campaigns/fuzz"), 22, 20,
    ),
    Line(
        "mutation", "{size} faults, seed {seed}", "python -m tests.campaigns.mutation --count {size} --seed {seed}",
        _ALL, 22, 200,
    ),
    Line("test-long", "all tests", "LONG_TESTS=1 make test", (*_ALL, "Makefile"), 20, needs=("chromium",)),
)  # fmt: skip
