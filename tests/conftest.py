"""Configuration and fixtures shared by all tests. Async tests run on uvloop, unless they are marked `idle_clock`."""

from __future__ import annotations

import asyncio
import contextlib
import ctypes
import gc
import os
import platform
from collections.abc import Callable, Generator, Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import hypothesis
import pytest
import structlog
from hypothesis.internal.conjecture import engine, providers

from bench.rig import forks
from bench.rig.environment import SECRETS, working_directory
from kvstore.cli.shared import GC_THRESHOLDS
from tests.support.in_memory import use_small_stores
from tests.support.length import IS_LONG_RUN, length
from tests.support.loops import CheckedLoop, IdleClockLoop
from tests.support.seeds import seed_generators

if TYPE_CHECKING:
    from bench.rig.cluster import Cluster
    from tests.support.fakes.pki import Pki

# By default Hypothesis shrinks a failing example for up to five minutes, so the test would time out and be reported as
# flaky.
engine.MAX_SHRINKING_SECONDS = 10
hypothesis.settings.register_profile(
    "kvstore",
    report_multiple_bugs=False,  # instead of an exception group with follow-on errors
    max_examples=length(short=40, long=100),
    derandomize=not IS_LONG_RUN,
    # A busy machine must not fail a test.
    deadline=None,
    suppress_health_check=[hypothesis.HealthCheck.too_slow],
)
hypothesis.settings.load_profile("kvstore")
if not IS_LONG_RUN:
    # Hypothesis draws from the constants of all imported modules, so its examples would depend on the tests that the
    # same worker has run before. Parsing those modules also takes several seconds.
    assert hasattr(providers, "is_local_module_file")
    vars(providers)["is_local_module_file"] = lambda _: False
os.environ.update(SECRETS)
use_small_stores()
if not IS_LONG_RUN:  # long runs skip forking, to exercise real imports and new hash seeds
    forks.enable()
# No test needs the public CAs, and loading them costs 0.1 s in every process that imports aiohttp. Use a dummy
# certificate, because httpx rejects an empty file.
os.environ["SSL_CERT_FILE"] = str(Path(__file__).parent / "support/fakes/nobody.crt")
# Rendering a rich traceback with all its local variables takes 0.25 s.
structlog.dev.ConsoleRenderer.get_active().exception_formatter = structlog.dev.plain_traceback
# Show the compared values when an assertion in these helpers fails.
pytest.register_assert_rewrite(
    "tests.campaigns.simulation.subprocesses", "tests.cluster", "tests.kvstore", "tests.repository", "tests.services"
)

# Files that take over about 20 s. Parallel runs start them first, so that the workers finish at about the same time.
_SLOWEST_FILES = (
    "test_installation.py",
    "test_shop_with_cut_off_machine.py",
    "test_in_chromium.py",
    "test_concurrent_edits.py",
    "test_order_conflicts.py",
    "test_pickups_and_holds.py",
    "test_degraded_disks.py",
    "test_slice.py",
    "test_damage.py",
    "test_own_shop.py",
    "test_sigkill.py",
    "test_under_load.py",
    "test_power_loss.py",
    "test_backup.py",
    "test_restore_under_services.py",
    "test_service_process.py",
    "test_services_page.py",
    "test_demo.py",
    "test_shop_under_kills.py",
    "test_partitions.py",
    "test_growth.py",
    "test_upgrade.py",
    "test_order_rules.py",
    "test_releases.py",
    "test_readme.py",
    "test_client_cluster.py",
    "test_libreoffice.py",
    "test_stock_editing.py",
    "test_lost_period.py",
)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None]:
    """Exempt the collected modules and tests from garbage collection, since they live as long as the process."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)  # as in the product
        gc.enable()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Collect earlier tests' garbage before it is due. On a busy machine that takes seconds, so leases could expire."""
    if gc.get_count()[1] >= GC_THRESHOLDS[1] // 2:
        gc.collect(1)


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not hasattr(config, "workerinput"):  # serial runs keep the argument order, which `make check` relies on
        return
    rank = {name: index for index, name in enumerate(_SLOWEST_FILES)}
    items.sort(key=lambda item: rank.get(item.path.name, len(rank)))


def pytest_asyncio_loop_factories(item: pytest.Item) -> dict[str, Callable[[], asyncio.AbstractEventLoop]]:
    return {"idle-clock": IdleClockLoop} if item.get_closest_marker("idle_clock") else {"uvloop": CheckedLoop}


@pytest.fixture(scope="session", autouse=True)
def _temporary_working_directory() -> Iterator[None]:
    with contextlib.chdir(working_directory()):
        yield


@pytest.fixture(scope="session", autouse=True)
def _separate_hash_seeds() -> None:
    """Keep subprocesses from inheriting the Makefile's hash seed, because replicas must not share one."""
    os.environ.pop("PYTHONHASHSEED", None)


@pytest.fixture(scope="module", autouse=True)
def _free_earlier_stores() -> None:
    """Collect the previous file's garbage. With the product's thresholds, each worker would grow to a gigabyte."""
    gc.collect()
    if platform.libc_ver()[0] == "glibc":  # it keeps freed memory, in a separate arena for each of RocksDB's threads
        ctypes.CDLL(None).malloc_trim(0)


@pytest.fixture(autouse=not IS_LONG_RUN)
def _fixed_seeds(request: pytest.FixtureRequest) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as monkeypatch:  # separate, because some tests undo their own patches
        seed_generators(request.node.nodeid, monkeypatch)
        yield


@pytest.fixture(scope="session")
def pki(tmp_path_factory: pytest.TempPathFactory) -> Pki:
    """Return a set of valid and invalid certificates."""
    from tests.support.fakes.pki import Pki  # slow to import, and few tests need it

    return Pki(tmp_path_factory.mktemp("pki"))


@pytest.fixture(scope="session")
def tls_cluster(
    request: pytest.FixtureRequest, pki: Pki, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Cluster]:
    """Yield a running cluster that requires TLS. It has one node unless the security campaign asks for more."""
    from bench.rig.cluster import Cluster
    from tests.campaigns.security.run_options import get_run_options

    cluster = Cluster(
        tmp_path_factory.mktemp("cluster"),
        get_run_options(request.config).nodes or 1,
        arguments=("--certs", str(pki.path)),
        certificates=pki.files("shop"),
    )
    asyncio.run(cluster.__aenter__())
    yield cluster
    cluster.kill_all()
