"""The blocking client against a real cluster, including its use across threads and forks."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import kvstore
from kvstore import KvError, Put, Refused, SyncClient, Unavailable
from kvstore.client.sync import SyncTransaction
from tests.support.imports import ROOT
from tests.support.patience import PATIENCE_S
from tests.support.rig.cluster import Cluster


@pytest.fixture(scope="module")
def endpoints(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    cluster = Cluster(tmp_path_factory.mktemp("cluster"))
    with ThreadPoolExecutor(1) as thread:
        thread.submit(asyncio.run, cluster.__aenter__()).result()
    yield cluster.endpoints
    cluster.kill_all()


@pytest.fixture
def kv(endpoints: str) -> Iterator[SyncClient]:
    with kvstore.connect_sync(endpoints) as kv:
        yield kv


@pytest.fixture
def p() -> bytes:
    return uuid.uuid4().hex.encode() + b"/"


def test_the_blocking_client_has_the_same_calls(kv: SyncClient, p: bytes) -> None:
    revision = kv.put(p + b"a", b"1").revision
    assert kv.revision >= revision
    record = kv.get(p + b"a")
    assert record is not None
    assert (record.value, record.mod_revision) == (b"1", revision)
    assert kv.add(p + b"n", 5).value == 5
    assert kv.txn(success=[Put(p + b"b", b"2"), Put(p + b"c", b"3")]).succeeded
    assert [found.key[len(p) :] for found in kv.scan(prefix=p, page_records=1)] == [b"a", b"b", b"c", b"n"]
    assert kv.range(prefix=p, limit=2).count == 4
    assert kv.delete(p + b"b").deleted == 1
    assert kv.delete_prefix(p).deleted == 3
    with pytest.raises(Refused) as caught:
        kv.add(p + b"n", -1, min=0)
    assert caught.value.code == "out_of_range"
    assert kv.status().role in ("leader", "follower")


def test_an_unfinished_scan_leaves_no_task_behind(kv: SyncClient, p: bytes) -> None:
    for number in range(5):
        kv.put(p + b"%d" % number, b"")
    for record in kv.scan(prefix=p, page_records=2):
        assert record.key == p + b"0"
        break
    assert kv.get(p + b"4") is not None


def test_a_transaction_runs_in_the_calling_thread(kv: SyncClient, p: bytes) -> None:
    threads: set[int] = set()

    def add_one(txn: SyncTransaction) -> int:
        threads.add(threading.get_ident())
        record = txn.get(p + b"n")
        number = int(record.value) + 1 if record is not None else 1
        txn.put(p + b"n", b"%d" % number)
        return number

    with ThreadPoolExecutor(8) as pool:
        numbers = list(pool.map(lambda _: kv.run_transaction(add_one), range(40)))
    assert sorted(numbers) == list(range(1, 41)), "an increment was lost"
    assert len(threads) > 1
    with pytest.raises(ZeroDivisionError), kv.transaction() as txn:  # noqa: PT012  # the whole block is under test
        txn.put(p + b"n", b"lost")
        _ = 1 // 0
    with kv.transaction() as txn:
        assert txn.range(prefix=p).count == 1
        txn.delete_range(prefix=p)
    assert kv.get(p + b"n") is None
    with pytest.raises(Refused) as caught, kv.transaction() as txn:  # noqa: PT012  # the commit on exit raises
        txn.get(p + b"n")
        kv.put(p + b"n", b"first")
        txn.put(p + b"n", b"second")
    assert caught.value.code == "conflict"


def test_leases_locks_and_elections(kv: SyncClient, p: bytes) -> None:
    with kv.lease(5.0) as lease:
        kv.put(p + b"a", b"", lease=lease.id)
        assert lease.id in list(kv.leases())
    assert kv.get(p + b"a") is None
    with kv.lock(p) as lock:
        assert kv.txn(compare=[lock.held], success=[Put(p + b"b", b"")]).succeeded
        with pytest.raises(Unavailable) as caught, kv.lock(p, wait_s=0):
            pass
        assert caught.value.code == "lock_held"
    with kv.election(p).campaign(b"me"):
        leader = kv.election(p).leader()
        assert leader is not None
        assert leader.value == b"me"
    assert kv.election(p).leader() is None


def test_watches(kv: SyncClient, p: bytes) -> None:
    with kv.watch(prefix=p) as watch:
        kv.put(p + b"a", b"1")
        kv.txn(success=[Put(p + b"a", b"2"), Put(p + b"b", b"3")])
        event = next(watch)
        assert (event.key, event.record and event.record.value) == (p + b"a", b"1")
        together = next(watch.revisions())
        assert [event.key for event in together] == [p + b"a", p + b"b"]
        assert watch.next_revision == together[0].revision + 1


def test_a_callback_may_not_wait_for_its_own_client(kv: SyncClient, p: bytes) -> None:
    told: list[BaseException] = []
    heard = threading.Event()

    def lost() -> None:
        try:
            kv.get(p)
        except RuntimeError as error:
            told.append(error)
        heard.set()

    with kv.lease(1.0, on_lost=lost) as lease:
        kv.revoke_lease(lease.id)
        assert heard.wait(PATIENCE_S)
    assert "must not make blocking calls" in str(told[0])


def test_a_closed_blocking_client_raises(endpoints: str) -> None:
    kv = kvstore.connect_sync(endpoints)
    kv.put(b"a", b"")
    kv.close()
    kv.close()
    with pytest.raises(Unavailable) as caught:
        kv.get(b"a")
    assert caught.value.code == "closed"
    with pytest.raises(ValueError, match="is not host:port"):
        kvstore.connect_sync("nowhere")


def test_closing_ends_the_waiting_calls_of_other_threads(endpoints: str, p: bytes) -> None:
    kv = kvstore.connect_sync(endpoints)
    watch = kv.watch(prefix=p)
    with ThreadPoolExecutor(2) as pool:
        waiting = [pool.submit(next, watch), pool.submit(kv._thread().run, lambda: asyncio.sleep(60.0))]
        kv.put(p, b"")
        assert waiting[0].result(PATIENCE_S).key == p
        waiting[0] = pool.submit(next, watch)
        kv.get(p)
        kv.close()
        for call in waiting:
            with pytest.raises(Unavailable) as caught:
                call.result(PATIENCE_S)
            assert caught.value.code == "closed"


def test_a_forked_child_has_connections_and_a_session_of_its_own(kv: SyncClient, p: bytes) -> None:
    assert kv.add(p + b"n", 1).value == 1
    child = os.fork()
    if child == 0:
        status = 1
        try:
            for _ in range(10):
                kv.add(p + b"n", 1)
            kv.close()
            status = 0
        except KvError:
            status = 2
        finally:
            os._exit(status)
    for _ in range(10):
        kv.add(p + b"n", 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert kv.add(p + b"n", 1).value == 22


def test_a_child_forked_within_a_block_does_not_disturb_the_parent(kv: SyncClient, p: bytes) -> None:
    kv.put(p + b"a", b"")
    held = kv.lock(p)
    with held as lock, kv.watch(prefix=p) as watch:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                with kv.lock(p + b"child"):
                    next(watch)
            except Unavailable as error:
                watch.close()
                held.__exit__(None, None, None)
                kv.close()
                status = 0 if error.code == "closed" else 2
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert kv.txn(compare=[lock.held], success=[Put(p + b"a", b"mine")]).succeeded
        assert next(watch).key == p + b"a"


def test_a_script_ends_without_closing_its_client(endpoints: str, tmp_path: Path) -> None:
    import subprocess
    import sys

    script = f"import kvstore; kvstore.connect_sync({endpoints!r}).put(b'a', b'1'); print('done')"
    run = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S * 2)
    assert (run.stdout, run.stderr, run.returncode) == ("done\n", "", 0)


WITHOUT_UNIX = """
import asyncio, os, signal, socket, sys  # import these first, because on Unix they need what is hidden below

sys.modules.update(dict.fromkeys("fcntl grp pty pwd resource syslog termios tty uvloop".split()))
for module, names in {
    os: "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK fdatasync fork fstatvfs geteuid getuid register_at_fork",
    signal: "SIGHUP SIGKILL SIGPIPE SIGUSR1",
    socket: "SO_REUSEPORT TCP_USER_TIMEOUT",
}.items():
    for name in names.split():
        vars(module).pop(name, None)

import kvstore

endpoints, folder = sys.argv[1:]
with kvstore.connect_sync(endpoints, cluster_file=f"{folder}/state/cluster") as kv:
    with kv.lock("a"), kv.watch("b") as changes:
        kv.run_transaction(lambda txn: txn.put("b", "written"))
        print(next(changes).record.text)
    print(open(f"{folder}/state/cluster").read().strip() == kv.status().cluster_id)
    for unix_only in (lambda: kv.backup(f"{folder}/backup"), lambda: kvstore.open_embedded_sync(folder).get("a")):
        try:
            unix_only()
        except kvstore.StartupError as error:
            print("only on Unix" in error.message)
"""


def test_the_client_needs_nothing_that_only_unix_has(endpoints: str, tmp_path: Path) -> None:
    """Hide the parts of the standard library that Windows lacks. Windows itself is not tested."""
    command = [sys.executable, "-c", WITHOUT_UNIX, endpoints, str(tmp_path)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (done.stderr, done.stdout.split()) == ("", ["written", "True", "True", "True"])
