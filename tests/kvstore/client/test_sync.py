"""Startup, shutdown and interruption of the blocking client's background thread."""

from __future__ import annotations

import asyncio
import gc
import inspect
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NoReturn

import pytest

import kvstore
from kvstore import Client, Put, StartupError, SyncClient, Unavailable
from kvstore.client.coordination.lock import Election, lock_prefix
from kvstore.client.coordination.watch import Watch
from kvstore.client.sync import SyncElection, SyncTransaction, SyncWatch
from kvstore.client.transactions.transaction import Transaction
from tests.support.patience import PATIENCE_S, block_until

NOWHERE = ("127.0.0.1:1",)


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "kvstore-client"]


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[SyncClient]:
    with SyncClient(lambda: kvstore.open_embedded(tmp_path / "data")) as kv:
        yield kv
    assert threads() == []


class FailingClient(Client):
    closed = 0

    async def start(self) -> None:
        await super().start()
        raise Unavailable("nothing is there", code="unavailable")

    async def close(self) -> None:
        FailingClient.closed += 1
        await super().close()


@pytest.mark.parametrize(
    ("make_client", "error"),
    [
        (lambda: Client(NOWHERE, timeout_s=-1.0), ValueError),
        (lambda: FailingClient(NOWHERE), Unavailable),
        (lambda: kvstore.open_embedded("/proc/nowhere"), StartupError),
    ],
)
def test_a_start_that_fails_leaves_no_thread(make_client: Callable[[], Client], error: type[Exception]) -> None:
    kv = SyncClient(make_client)
    FailingClient.closed = 0
    for _ in range(3):
        with pytest.raises(error):
            kv.get(b"a")
        assert threads() == []
    assert FailingClient.closed == (3 if error is Unavailable else 0), "each failed start must close its client"
    with pytest.raises(error), kv:
        pass
    kv.close()


def test_a_close_that_fails_ends_the_thread() -> None:
    class Stubborn(Client):
        async def close(self) -> None:
            await super().close()
            raise OSError("cannot")

    kv = SyncClient(lambda: Stubborn(NOWHERE))
    with pytest.raises(OSError, match="cannot"), kv:
        assert threads() == ["kvstore-client"]
    assert threads() == []


def test_no_thread_waits_for_ever_while_another_closes() -> None:
    for number in range(40):
        kv = SyncClient(lambda: Client(NOWHERE))
        kv._thread()

        def call(kv: SyncClient = kv) -> str:
            while True:
                try:
                    kv._thread().run(lambda: asyncio.sleep(0))
                except Unavailable as error:
                    return error.code

        with ThreadPoolExecutor(4) as pool:
            calls = [pool.submit(call) for _ in range(4)]
            time.sleep(number / 40_000)
            kv.close()
            assert [call.result(PATIENCE_S) for call in calls] == ["closed"] * 4
    assert threads() == []


def test_leaving_a_block_after_its_client_was_closed_raises_nothing(kv: SyncClient) -> None:
    for number in range(3):
        kv.put(b"%d" % number, b"")
    scan = kv.scan(prefix=b"", page_records=1)
    next(scan)
    watch = kv.watch(prefix=b"")
    with kv.lock("a"), kv.lease(5.0), kv.watch(prefix=b"", from_revision=1) as other:
        next(other)
        kv.close()
        with pytest.raises(Unavailable) as caught:
            next(other)
        assert caught.value.code == "closed"
    scan.close()  # type: ignore[attr-defined]
    watch.close()
    watch.close()


def test_an_error_in_a_block_is_raised_even_if_the_client_was_closed_there(kv: SyncClient) -> None:
    error = ZeroDivisionError("mine")
    with (  # noqa: PT012  # the whole block is under test
        pytest.raises(ZeroDivisionError) as caught,
        kv.lock("a"),
        kv.lease(5.0),
        kv.transaction() as txn,
    ):
        txn.put(b"a", b"")
        kv.close()
        raise error
    assert caught.value is error


def test_a_transaction_that_cannot_commit_raises(kv: SyncClient) -> None:
    with pytest.raises(Unavailable) as caught, kv.transaction() as txn:  # noqa: PT012  # raises on exit
        txn.put(b"a", b"")
        kv.close()
    assert caught.value.code == "closed"


def test_a_blocking_client_refuses_an_async_function(kv: SyncClient) -> None:
    async def body(txn: SyncTransaction) -> None:
        txn.put(b"a", b"1")

    with pytest.raises(TypeError, match="use `def`, not `async def`"):
        kv.run_transaction(body)
    assert kv.get(b"a") is None


def test_a_callback_cannot_close_its_own_client_and_breaks_nothing(kv: SyncClient) -> None:
    told: list[RuntimeError] = []
    heard = threading.Event()

    def lost() -> None:
        try:
            kv.close()
        except RuntimeError as error:
            told.append(error)
        heard.set()

    with kv.lease(1.0, on_lost=lost) as lease:
        kv.revoke_lease(lease.id)
        assert heard.wait(PATIENCE_S)
    assert "must not make blocking calls" in str(told[0])
    kv.put(b"a", b"")


def test_a_callback_that_exits_does_not_end_the_client(kv: SyncClient, caplog: pytest.LogCaptureFixture) -> None:
    """`sys.exit` would terminate only the client's thread, not the process."""
    with kv.lease(1.0, on_lost=sys.exit) as lease:
        kv.revoke_lease(lease.id)
        block_until(lambda: "cannot exit the process" in caplog.text)
        kv.put(b"a", b"")


def test_a_generator_that_is_collected_on_the_client_s_thread(kv: SyncClient) -> None:
    for number in range(3):
        kv.put(b"%d" % number, b"")
    kept = [kv.scan(prefix=b"", page_records=1)]
    next(kept[0])

    async def drop() -> None:
        kept.clear()
        gc.collect()

    kv._thread().run(drop)
    assert kv.get(b"1") is not None


@pytest.fixture
def ctrl_c() -> Iterator[None]:
    """Install Python's default SIGINT handler, because shells start background jobs with SIGINT ignored."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, before)


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_while_it_waits_for_a_lock(kv: SyncClient) -> None:
    queue = lock_prefix("a")
    with kv.lock("a"):
        for delay_s in (0.0, 0.002, 0.01, 0.1):
            interrupt = threading.Timer(delay_s, signal.pthread_kill, (threading.get_ident(), signal.SIGINT))
            with pytest.raises(KeyboardInterrupt):  # noqa: PT012  # the signal can arrive on any line
                interrupt.start()
                with kv.lock("a"):
                    raise AssertionError("acquired a lock that is already held")
            interrupt.join()
            block_until(lambda: kv.range(prefix=queue, count_only=True).count == 1)
    assert kv.range(prefix=queue, count_only=True).count == 0


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_ends_a_call_although_another_thread_takes_the_signal(kv: SyncClient) -> None:
    """The signal does not wake the main thread, just as when it arrives right before the thread blocks."""
    ends = threading.Event()
    other = threading.Thread(target=ends.wait)
    other.start()
    assert other.ident is not None
    with kv.watch(prefix=b"k") as watch:
        interrupt = threading.Timer(0.01, signal.pthread_kill, (other.ident, signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012  # the signal can arrive on any line
            interrupt.start()
            next(watch)
        interrupt.join()
    ends.set()
    other.join()


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_while_it_reads(kv: SyncClient) -> None:
    kv.txn(success=[Put(b"%d" % number, b"") for number in range(200)])
    watch = kv.watch(prefix=b"k")

    def scan() -> None:
        while True:
            for _ in kv.scan(prefix=b"", page_records=10):
                pass

    for number in range(30):
        for read in (lambda: next(watch), lambda: next(watch.revisions()), scan):
            interrupt = threading.Timer(number / 3000, signal.pthread_kill, (threading.get_ident(), signal.SIGINT))
            with pytest.raises(KeyboardInterrupt):  # noqa: PT012  # the signal can arrive on any line
                interrupt.start()
                read()
            interrupt.join()
        kv.put(b"k", b"%d" % number)
        record = next(watch).record
        assert record is not None
        assert record.value == b"%d" % number, "an event was lost"


@pytest.fixture
def alarm() -> Iterator[Callable[[], object]]:
    """Provide a function that schedules an exception in the main thread, like Celery's soft time limit."""

    def raising(*_: object) -> NoReturn:
        raise TimeoutError("soft time limit exceeded")

    before = signal.signal(signal.SIGALRM, raising)
    yield lambda: signal.setitimer(signal.ITIMER_REAL, 0.1)
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, before)


def test_a_signal_whose_handler_raises_ends_the_call(kv: SyncClient, alarm: Callable[[], object]) -> None:
    with kv.watch(prefix=b"k") as watch:
        with pytest.raises(TimeoutError):  # noqa: PT012  # the signal can arrive on any line
            alarm()
            next(watch)
        kv.put(b"k", b"")
        assert next(watch).key == b"k", "the interrupted call must not consume the event"
    with kv.lock("a"), pytest.raises(TimeoutError):  # noqa: PT012
        alarm()
        with kv.lock("a"):
            raise AssertionError("acquired a lock that is already held")
    with kv.lock("a", wait_s=PATIENCE_S):
        pass


def test_iterators_can_be_dropped_on_the_loop_and_elsewhere_at_once(
    kv: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Garbage collection can make a submitting thread wait for the loop, so the loop must never wait for that thread."""
    kv.txn(success=[Put(b"%d" % number, b"") for number in range(3)])
    here, there = ([kv.scan(prefix=b"", page_records=1)] for _ in range(2))
    next(here[0]), next(there[0])
    hand_over = asyncio.run_coroutine_threadsafe

    def collecting(work: Coroutine[Any, Any, object], loop: asyncio.AbstractEventLoop) -> object:
        monkeypatch.undo()
        loop.call_soon_threadsafe(there.clear)
        here.clear()
        return hand_over(work, loop)

    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", collecting)
    assert kv.get(b"1") is not None


def test_ctrl_c_at_the_moment_when_the_lock_is_acquired(kv: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    held = kv.lock("a")
    run = held._thread.run

    def interrupted(work: Callable[[], object]) -> None:
        run(work)  # type: ignore[arg-type]
        raise KeyboardInterrupt

    monkeypatch.setattr(held._thread, "run", interrupted)
    with pytest.raises(KeyboardInterrupt), held:
        pass
    monkeypatch.undo()
    with kv.lock("a", wait_s=PATIENCE_S):
        pass


@pytest.mark.parametrize("begun", [True, False])
def test_ctrl_c_while_a_call_is_handed_over(kv: SyncClient, monkeypatch: pytest.MonkeyPatch, begun: bool) -> None:
    watch = kv.watch(prefix=b"k")
    loop = kv._thread()._loop
    hand_over = loop.call_soon_threadsafe

    def interrupted(begin: Callable[[], object]) -> NoReturn:
        monkeypatch.undo()
        hand_over(begin)
        if begun:
            block_until(lambda: watch._wrapped._stream._waiter)
        raise KeyboardInterrupt

    monkeypatch.setattr(loop, "call_soon_threadsafe", interrupted)
    with pytest.raises(KeyboardInterrupt):
        next(watch.revisions())
    kv.put(b"k", b"")
    assert next(watch).key == b"k", "the interrupted call must not consume the event"


def test_one_watch_is_read_by_one_thread_at_a_time(kv: SyncClient) -> None:
    with kv.watch(prefix=b"") as watch, ThreadPoolExecutor(1) as pool:
        reading = pool.submit(next, watch)
        block_until(lambda: watch._wrapped._stream._waiter)
        with pytest.raises(RuntimeError, match="one task at a time"):
            next(watch)
        kv.put(b"a", b"")
        assert reading.result(PATIENCE_S).key == b"a"
        revisions = watch.revisions()
        kv.put(b"b", b"")
        assert next(revisions)[0].key == b"b"
        reading = pool.submit(next, watch)
        block_until(lambda: watch._wrapped._stream._waiter)
        watch.close()
        with pytest.raises(StopIteration):
            reading.result(PATIENCE_S)
    assert list(revisions) == list(watch) == []


def test_a_script_can_end_while_iterators_watches_and_locks_are_open(tmp_path: Path) -> None:
    script = f"""
import kvstore
from kvstore import SyncClient
kv = SyncClient(lambda: kvstore.open_embedded({str(tmp_path / "data")!r}))
kv.put(b"a", b""), kv.put(b"b", b"")
scan = kv.scan(prefix=b"", page_records=1)
next(scan)
watch = kv.watch(prefix=b"", from_revision=1)
revisions = watch.revisions()
next(revisions)
lock = kv.lock("a")
lock.__enter__()
print("done")
"""
    run = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S * 2, cwd=os.getcwd()
    )
    assert (run.stdout, run.stderr, run.returncode) == ("done\n", "", 0)


@pytest.mark.parametrize(
    ("of", "sync", "left_out"),
    [
        # Blocking code needs none of these: the client starts on first use, `run_transaction` handles backoff, `backup`
        # reads exports and changes, and only `kvstore redis` calls `run_commands`.
        (Client, SyncClient, {"changes", "export", "run_commands", "start", "wait_for_others"}),
        (Election, SyncElection, set()),
        (Watch, SyncWatch, {"standing"}),  # `with` waits for it
        (Transaction, SyncTransaction, set()),
    ],
)
def test_the_blocking_client_has_every_call_with_the_same_arguments(of: type, sync: type, left_out: set[str]) -> None:
    def public(kind: type) -> dict[str, object]:
        return {name: inspect.getattr_static(kind, name) for name in dir(kind) if not name.startswith("_")}

    def arguments(call: object) -> list[tuple[str, object, object]]:
        assert callable(call)
        parameters = inspect.signature(call).parameters.values()
        return [(each.name, each.kind, each.default) for each in parameters if each.name != "self"]

    theirs, ours = public(of), public(sync)
    assert set(theirs) - set(ours) == left_out
    assert set(ours) <= set(theirs)
    for name, call in theirs.items():
        if name not in left_out and inspect.isfunction(call):
            assert arguments(ours[name]) == arguments(call), name


def test_help_names_the_types_that_blocking_calls_return() -> None:
    """Regression test: `help(kvstore.SyncClient)` used to show `AsyncIterator`."""
    told = {
        name: inspect.signature(getattr(SyncClient, name)).return_annotation for name in ("scan", "leases", "watch")
    }
    assert told == {"scan": "Iterator[Record]", "leases": "Iterator[int]", "watch": "SyncWatch"}


def test_digests_and_leaders_in_the_blocking_client(kv: SyncClient) -> None:
    revision = kv.put(b"a", b"1").revision
    whole = kv.digest(revision=revision)
    assert whole.count == 1
    assert kv.digest(b"b", revision=revision).count == 0
    leaders = kv.election("e").observe()
    assert next(leaders) is None
    with kv.election("e").campaign(b"me"):
        leader = next(leaders)
        assert leader is not None
        assert leader.value == b"me"
    assert next(leaders) is None
    leaders.close()  # type: ignore[attr-defined]
    assert kv.get(b"a") is not None
