"""The campaigns of `make verify`. To add one, put it into one of the `GROUPS`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple


class Campaign(NamedTuple):
    """A long test, or another project's test suite."""

    name: str
    command: str  # run by `sh` in the repository root, with .venv on PATH; may contain {size} and {seed}
    minutes: int  # approximate duration on two cores
    size: int = 0  # the size of a full run, or 0 if it is not adjustable
    unit: str = ""  # the unit of `size`
    needs: tuple[str, ...] = ()  # programs that must be installed
    install: str = ""  # a command that downloads its other dependencies
    skip_reason: str = ""  # why the command may exit with `NOT_RUN`


_RUN = "python -m tests.campaigns"
_PYTEST = "python -m pytest -q -m ''"  # includes the slow tests
_CREATE_NEWEST = 'micromamba create --yes --quiet --channel conda-forge --prefix "$PWD"/build/newest'
_OLDEST = "build/oldest"
_LIBRARIES = f"{_RUN}.redis_suites.libraries"


def _call(module: str, function: str, argument: str = "") -> str:
    return f"python -c 'from tests.campaigns.redis_suites.{module} import {function}; {function}({argument})'"


_INSTALL_LIBRARIES, _INSTALL_BULLMQ = _call("packages", "python_with_libraries"), _call("packages", "node_with_bullmq")


def _load_test(name: str, minutes: int, install: str, *needs: str) -> Campaign:
    command = f"{_LIBRARIES} --kill-every 10 {name} --jobs {{size}}"
    return Campaign(name, command, minutes, 20_000, "jobs", needs, install)


def _timed_campaign(name: str, module: str, minutes: int, size: int) -> Campaign:
    return Campaign(name, f"{_RUN}.{module} --minutes {{size}} --seed {{seed}}", minutes, size, "min")


# These two test the store as well as the shop.
_SECURITY = _timed_campaign("security", "security", 4, 1)._replace(unit="min of malformed input")
_TEST_LONG = Campaign(
    "test-long",
    "PYTEST_ADDOPTS=--hypothesis-seed={seed} LONG_TESTS=1 make test test-integration",
    55,
    needs=("chromium",),
)

# In each group, the quick campaigns come first.
GROUPS: Final = {
    "store": (
        Campaign(
            "upgrade",
            "rm -rf build/previous && mkdir -p build/previous/1.0.0 build/previous/4.0.0"
            # Its data directories are the only ones that need a conversion.
            " && git archive ec833804 kvstore services | tar -x -C build/previous/1.0.0"
            # The services of 1.0.0 read their version from the distribution, which was then named kvstore.
            " && mkdir build/previous/1.0.0/kvstore-1.0.0.dist-info"
            " && echo 'Version: 1.0.0' > build/previous/1.0.0/kvstore-1.0.0.dist-info/METADATA"
            " && git archive ce555282e kvstore services demo bench tests | tar -x -C build/previous/4.0.0"
            ' && KVSTORE_1_0_0="$PWD/build/previous/1.0.0" KVSTORE_PREVIOUS="$PWD/build/previous/4.0.0"'
            f" {_PYTEST} tests/cluster/test_earlier_release.py tests/cluster/test_upgrade.py"
            f" && {_RUN}.upgrade --seed {{seed}}",
            11,
        ),
        Campaign(
            "watches", f"WATCHES={{size}} {_PYTEST} tests/cluster/clients/test_many_watches.py", 2, 10_000, "watches"
        ),
        Campaign("hardships", f"{_RUN}.hardships --hold {{size}}", 4, 60, "s each"),
        _SECURITY,
        Campaign("mutants", f"{_RUN}.simulation.report.mutation_table", 15),
        _timed_campaign("costs", "costs", 11, 10),
        Campaign("damage", f"{_RUN}.damage --cases {{size}} --seed {{seed}}", 18, 500, "cases", ("cc",)),
        Campaign("sim", f"{_RUN}.simulation --seeds {{size}} --first {{seed}}", 28, 200, "seeds"),
        _timed_campaign("chaos", "chaos", 22, 20),
        _timed_campaign("chaos-lifecycle", "chaos --lifecycle --out build/chaos-lifecycle", 32, 30),
        _TEST_LONG,
    ),
    "shop": (
        Campaign(
            "quotes",
            f"QUOTES={{size}} FIRST_SEED={{seed}} {_PYTEST} tests/services/orders/prices/test_calculation.py",
            1, 10_000, "quotes",
        ),
        Campaign(
            "invoices", "python -m tests.services.orders.invoices.schematron {size} {seed}", 1, 100, "sales",
            install="make .venv/installed-for-invoices",
        ),
        Campaign("languages", f"{_PYTEST} tests/campaigns/languages/checks.py", 1, needs=("chromium",)),
        Campaign(
            "typed-client", f"{_PYTEST} tests/campaigns/typed_client/checks.py", 1, needs=("npm", "chromium"),
            install="mkdir -p build/typed-client && cp tests/campaigns/typed_client/package.json build/typed-client"
            " && npm install --prefix build/typed-client --no-package-lock --ignore-scripts --no-audit --no-fund",
        ),
        Campaign(
            "stripe", f'STRIPE_WORLD="$PWD/build/stripe/venv" {_PYTEST} tests/campaigns/stripe_world/checks.py', 2,
            install="make build/stripe/venv/installed",
        ),
        _SECURITY,
        _timed_campaign("chaos-shop", "chaos_shop", 15, 10),
        _timed_campaign("fuzz", "fuzz", 22, 20),
        _TEST_LONG,
    ),
    "deploy": (
        Campaign(
            "audit", f"{_RUN}.security.packages", 1, install="make .venv/installed-to-audit",
            skip_reason="the vulnerability database cannot be reached",
        ),
        Campaign("deploy-drill", f"{_RUN}.drill", 5),
        Campaign(
            "newest",
            f'PATH="$PWD/build/newest/servers/bin:$PATH" {_PYTEST} --fail-on-skip tests/campaigns/newest/checks.py'
            " tests/repository/test_proxies.py tests/repository/test_nginx_file_cache.py"
            " tests/repository/test_deploy.py::test_nginx_routes_by_host_name_and_hides_internal_paths"
            " tests/services/pages/serving/test_proxy_files.py tests/services/pages/serving/test_no_transform.py"
            " tests/services/pages/serving/test_stalled_clients.py tests/kvstore/cli/test_redis_import.py",
            8, needs=("micromamba",),
            install=f"rm -rf build/newest && {_CREATE_NEWEST}/python python"
            f" && {_CREATE_NEWEST}/servers caddy nginx redis-server",
        ),
        Campaign("options", "python -m tests.cluster.commands.edge_values", 7),
        Campaign(
            "oldest",
            f'PATH="$PWD/{_OLDEST}/bin:$PATH" PYTHONHASHSEED=0 python -m pytest -q -n 4 --dist loadfile --fail-on-skip'
            " tests/kvstore tests/services tests/demo",
            8, needs=("caddy", "chromium", "nginx", "redis-server"),
            # The tools stay at their pins, and pip merely warns if one of them asks for more than a lower bound.
            install=f"rm -rf {_OLDEST} && make VENV={_OLDEST} {_OLDEST}/installed-to-test"
            f" && {_RUN}.oldest > {_OLDEST}/bounds.txt"
            f" && sh deploy/venv.sh install {_OLDEST} --only-binary :all: --requirement {_OLDEST}/bounds.txt",
        ),
        Campaign(
            "one-machine", f"{_RUN}.one_machine", 25,
            needs=("debootstrap", "systemd-nspawn", "slirp4netns", "chromium"), skip_reason="requires root",
        ),
        Campaign(
            "containers", f"{_RUN}.containers", 40, skip_reason="requires root and cgroup v1",
            needs=("mmdebstrap", "micromamba", "slirp4netns", "chromium", "age-keygen", "jq", "openssl"),
        ),
    ),
    "redis": (
        Campaign("redis-monitoring", f"{_LIBRARIES} monitoring", 1, needs=("prometheus-redis-exporter", "redis-cli")),
        Campaign("redis-service", f"{_RUN}.redis_suites.service --seconds {{size}}", 2, 60, "s", ("wrk",)),
        Campaign(
            "redis-libraries", f"{_LIBRARIES} --kill-every 10 light", 4, needs=("npm",),
            install=f"{_INSTALL_LIBRARIES} && {_INSTALL_BULLMQ}",
        ),
        _load_test("sidekiq-load", 3, "", "sidekiq"),
        _load_test("bullmq-load", 5, _INSTALL_BULLMQ, "npm"),
        Campaign(
            "fakeredis", f"{_RUN}.redis_suites.upstream.fakeredis_suite", 5,
            install=_call("upstream.fakeredis_suite", "fetch", "0"),
        ),
        Campaign(
            "bullmq-speed", f"{_LIBRARIES} bullmq-speed --jobs {{size}}", 6, 20_000, "jobs", ("npm", "redis-server"),
            _INSTALL_BULLMQ,
        ),
        _load_test("celery-load", 10, _INSTALL_LIBRARIES),
        Campaign(
            "redis-suite", f"{_RUN}.redis_suites.upstream.tcl", 15, needs=("tclsh",),
            install=_call("upstream.tcl", "fetch"),
        ),
        _load_test("rq-load", 18, _INSTALL_LIBRARIES),
    ),
}  # fmt: skip
CAMPAIGNS: Final = {campaign.name: campaign for group in GROUPS.values() for campaign in group}


def select(names: Iterable[str]) -> list[Campaign]:
    """Return the campaigns with these names or in these groups, each once. Raises `KeyError` for an unknown name."""
    return list(dict.fromkeys(campaign for name in names for campaign in GROUPS.get(name) or [CAMPAIGNS[name]]))
