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
from bench.rig.cluster import Cluster
from bench.rig.environment import ROOT
from bench.rig.patience import PATIENCE_S
from kvstore import KvError, Put, Refused, SyncClient, Unavailable
from kvstore.client.sync import SyncTransaction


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
def prefix() -> bytes:
    return uuid.uuid4().hex.encode() + b"/"


def test_basic_operations(kv: SyncClient, prefix: bytes) -> None:
    revision = kv.put(prefix + b"a", b"1").revision
    assert kv.revision >= revision
    record = kv.get(prefix + b"a")
    assert record is not None
    assert (record.value, record.mod_revision) == (b"1", revision)
    assert kv.add(prefix + b"n", 5).value == 5
    assert kv.txn(success=[Put(prefix + b"b", b"2"), Put(prefix + b"c", b"3")]).succeeded
    assert [item.key[len(prefix) :] for item in kv.scan(prefix=prefix, page_records=1)] == [b"a", b"b", b"c", b"n"]
    assert kv.range(prefix=prefix, limit=2).count == 4
    assert kv.delete(prefix + b"b").deleted == 1
    assert kv.delete_prefix(prefix).deleted == 3
    with pytest.raises(Refused) as caught:
        kv.add(prefix + b"n", -1, min=0)
    assert caught.value.code == "out_of_range"
    assert kv.status().role in ("leader", "follower")


def test_abandoned_scan_leaves_client_usable(kv: SyncClient, prefix: bytes) -> None:
    for number in range(5):
        kv.put(prefix + b"%d" % number, b"")
    for record in kv.scan(prefix=prefix, page_records=2):
        assert record.key == prefix + b"0"
        break
    assert kv.get(prefix + b"4") is not None


def test_transaction_runs_in_calling_thread(kv: SyncClient, prefix: bytes) -> None:
    threads: set[int] = set()

    def add_one(txn: SyncTransaction) -> int:
        threads.add(threading.get_ident())
        record = txn.get(prefix + b"n")
        number = int(record.value) + 1 if record is not None else 1
        txn.put(prefix + b"n", b"%d" % number)
        return number

    with ThreadPoolExecutor(8) as pool:
        numbers = list(pool.map(lambda _: kv.run_transaction(add_one), range(40)))
    assert sorted(numbers) == list(range(1, 41)), "an increment was lost"
    assert len(threads) > 1
    with pytest.raises(ZeroDivisionError), kv.transaction() as txn:  # noqa: PT012  # the whole block is under test
        txn.put(prefix + b"n", b"lost")
        _ = 1 // 0
    with kv.transaction() as txn:
        assert txn.range(prefix=prefix).count == 1
        txn.delete_range(prefix=prefix)
    assert kv.get(prefix + b"n") is None
    with pytest.raises(Refused) as caught, kv.transaction() as txn:  # noqa: PT012  # the commit on exit raises
        txn.get(prefix + b"n")
        with kv.outside():
            kv.txn(success=[kvstore.Put(prefix + b"n", b"first")])
        txn.put(prefix + b"n", b"second")
    assert caught.value.code == "conflict"


def test_leases_locks_and_elections(kv: SyncClient, prefix: bytes) -> None:
    with kv.lease(5.0) as lease:
        kv.put(prefix + b"a", b"", lease=lease.id)
        assert lease.id in list(kv.leases())
    assert kv.get(prefix + b"a") is None
    with kv.lock(prefix) as lock:
        assert kv.txn(compare=[lock.held], success=[Put(prefix + b"b", b"")]).succeeded
        with pytest.raises(Unavailable) as caught, kv.lock(prefix, wait_s=0):
            pass
        assert caught.value.code == "lock_held"
    with kv.election(prefix).campaign(b"me"):
        leader = kv.election(prefix).leader()
        assert leader is not None
        assert leader.value == b"me"
    assert kv.election(prefix).leader() is None


def test_watches(kv: SyncClient, prefix: bytes) -> None:
    with kv.watch(prefix=prefix) as watch:
        kv.put(prefix + b"a", b"1")
        kv.txn(success=[Put(prefix + b"a", b"2"), Put(prefix + b"b", b"3")])
        event = next(watch)
        assert (event.key, event.record and event.record.value) == (prefix + b"a", b"1")
        batch = next(watch.revisions())
        assert [event.key for event in batch] == [prefix + b"a", prefix + b"b"]
        assert watch.next_revision == batch[0].revision + 1


def test_blocking_call_from_callback_raises(kv: SyncClient, prefix: bytes) -> None:
    errors: list[BaseException] = []
    called = threading.Event()

    def on_lost() -> None:
        try:
            kv.get(prefix)
        except RuntimeError as error:
            errors.append(error)
        called.set()

    with kv.lease(1.0, on_lost=on_lost) as lease:
        kv.revoke_lease(lease.id)
        assert called.wait(PATIENCE_S)
    assert "must not make blocking calls" in str(errors[0])


def test_closed_client_raises(endpoints: str) -> None:
    kv = kvstore.connect_sync(endpoints)
    kv.put(b"a", b"")
    kv.close()
    kv.close()
    with pytest.raises(Unavailable) as caught:
        kv.get(b"a")
    assert caught.value.code == "closed"
    with pytest.raises(ValueError, match="is not host:port"):
        kvstore.connect_sync("nowhere")


def test_close_interrupts_blocked_calls_in_other_threads(endpoints: str, prefix: bytes) -> None:
    kv = kvstore.connect_sync(endpoints)
    watch = kv.watch(prefix=prefix)
    with ThreadPoolExecutor(2) as pool:
        blocked_calls = [pool.submit(next, watch), pool.submit(kv._thread().run, lambda: asyncio.sleep(60.0))]
        kv.put(prefix, b"")
        assert blocked_calls[0].result(PATIENCE_S).key == prefix
        blocked_calls[0] = pool.submit(next, watch)
        kv.get(prefix)
        kv.close()
        for call in blocked_calls:
            with pytest.raises(Unavailable) as caught:
                call.result(PATIENCE_S)
            assert caught.value.code == "closed"


def test_forked_child_gets_its_own_connections_and_session(kv: SyncClient, prefix: bytes) -> None:
    assert kv.add(prefix + b"n", 1).value == 1
    child = os.fork()
    if child == 0:
        status = 1
        try:
            for _ in range(10):
                kv.add(prefix + b"n", 1)
            kv.close()
            status = 0
        except KvError:
            status = 2
        finally:
            os._exit(status)
    for _ in range(10):
        kv.add(prefix + b"n", 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert kv.add(prefix + b"n", 1).value == 22


def test_forked_child_leaves_parent_lock_and_watch_intact(kv: SyncClient, prefix: bytes) -> None:
    kv.put(prefix + b"a", b"")
    lock_context = kv.lock(prefix)
    with lock_context as lock, kv.watch(prefix=prefix) as watch:
        child = os.fork()
        if child == 0:
            status = 1
            try:
                with kv.lock(prefix + b"child"):
                    next(watch)
            except Unavailable as error:
                watch.close()
                lock_context.__exit__(None, None, None)
                kv.close()
                status = 0 if error.code == "closed" else 2
            finally:
                os._exit(status)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        assert kv.txn(compare=[lock.held], success=[Put(prefix + b"a", b"mine")]).succeeded
        assert next(watch).key == prefix + b"a"


def test_script_exits_cleanly_without_closing_client(endpoints: str, tmp_path: Path) -> None:
    script = f"import kvstore; kvstore.connect_sync({endpoints!r}).put(b'a', b'1'); print('done')"
    result = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S * 2)
    assert (result.stdout, result.stderr, result.returncode) == ("done\n", "", 0)


NON_UNIX_SCRIPT = """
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

endpoints, directory = sys.argv[1:]
with kvstore.connect_sync(endpoints, cluster_file=f"{directory}/state/cluster") as kv:
    with kv.lock("a"), kv.watch("b") as changes:
        kv.run_transaction(lambda txn: txn.put("b", "written"))
        print(next(changes).record.text)
    print(open(f"{directory}/state/cluster").read().strip() == kv.status().cluster_id)
    for call in (lambda: kv.backup(f"{directory}/backup"), lambda: kvstore.open_embedded_sync(directory).get("a")):
        try:
            call()
        except kvstore.StartupError as error:
            print("only on Unix" in error.message)
"""


def test_client_works_without_unix_only_apis(endpoints: str, tmp_path: Path) -> None:
    """Hide the parts of the standard library that Windows lacks. Windows itself is not tested."""
    command = [sys.executable, "-c", NON_UNIX_SCRIPT, endpoints, str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=PATIENCE_S)
    assert (result.stderr, result.stdout.split()) == ("", ["written", "True", "True", "True"])
