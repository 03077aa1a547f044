"""Startup, shutdown and interruption of the blocking client's background thread."""

from __future__ import annotations

import asyncio
import gc
import inspect
import itertools
import os
import re
import signal
import subprocess
import sys
import threading
import time
import traceback
from collections.abc import Callable, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any, NoReturn

import pytest

import kvstore
from bench.rig.patience import PATIENCE_S, block_until
from kvstore import Client, Put, StartupError, SyncClient, Unavailable
from kvstore.client.bridge.context import SyncContext
from kvstore.client.coordination.lock import Election, lock_prefix
from kvstore.client.coordination.watch import Watch
from kvstore.client.sync import SyncElection, SyncTransaction, SyncWatch
from kvstore.client.transactions.transaction import Transaction

DEAD_ENDPOINTS = ("127.0.0.1:1",)


def client_threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "kvstore-client"]


@pytest.fixture
def kv(tmp_path: Path) -> Iterator[SyncClient]:
    with SyncClient(lambda: kvstore.open_embedded(tmp_path / "data")) as kv:
        yield kv
    assert client_threads() == []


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
        (lambda: Client(DEAD_ENDPOINTS, timeout_s=-1.0), ValueError),
        (lambda: FailingClient(DEAD_ENDPOINTS), Unavailable),
        (lambda: kvstore.open_embedded("/proc/nowhere"), StartupError),
    ],
)
def test_failed_start_leaks_no_thread(make_client: Callable[[], Client], error: type[Exception]) -> None:
    kv = SyncClient(make_client)
    FailingClient.closed = 0
    for _ in range(3):
        with pytest.raises(error):
            kv.get(b"a")
        assert client_threads() == []
    assert FailingClient.closed == (3 if error is Unavailable else 0), "each failed start must close its client"
    with pytest.raises(error), kv:
        pass
    kv.close()


@pytest.mark.parametrize(
    ("module", "function", "target"),
    [
        ("gevent.monkey", "is_module_patched", "threading"),
        ("gevent.monkey", "is_module_patched", "selectors"),
        ("eventlet.patcher", "is_monkey_patched", "thread"),
    ],
)
def test_monkey_patched_threads_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, module: str, function: str, target: str
) -> None:
    patched: set[str] = set()
    monkeypatch.setitem(sys.modules, module, SimpleNamespace(**{function: patched.__contains__}))
    preloaded = kvstore.connect_sync(DEAD_ENDPOINTS[0])  # importing the library is harmless
    patched.add(target)
    calls: list[Callable[[], object]] = [
        lambda: kvstore.connect_sync(DEAD_ENDPOINTS[0]),
        lambda: kvstore.open_embedded_sync(tmp_path),
        lambda: preloaded.get("a"),
    ]
    for call in calls:
        with pytest.raises(StartupError, match=r"gthread.*threads_patched"):
            call()
    assert client_threads() == []


def test_monkey_patched_queue_is_not_used() -> None:
    program = (
        "import queue; queue.SimpleQueue = None; "
        "from kvstore.client.bridge import client_thread; client_thread.SimpleQueue()"
    )
    subprocess.run([sys.executable, "-c", program], check=True, timeout=PATIENCE_S)


def test_failed_close_still_stops_thread() -> None:
    class UnclosableClient(Client):
        async def close(self) -> None:
            await super().close()
            raise OSError("cannot")

    kv = SyncClient(lambda: UnclosableClient(DEAD_ENDPOINTS))
    with pytest.raises(OSError, match="cannot"), kv:
        assert client_threads() == ["kvstore-client"]
    assert client_threads() == []


@pytest.mark.integration
def test_calls_racing_with_close_do_not_hang() -> None:
    for number in range(40):
        kv = SyncClient(lambda: Client(DEAD_ENDPOINTS))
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
    assert client_threads() == []


def test_exiting_contexts_after_close_does_not_raise(kv: SyncClient) -> None:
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


def test_error_in_block_propagates_after_close(kv: SyncClient) -> None:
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


def test_commit_after_close_raises(kv: SyncClient) -> None:
    with pytest.raises(Unavailable) as caught, kv.transaction() as txn:  # noqa: PT012  # raises on exit
        txn.put(b"a", b"")
        kv.close()
    assert caught.value.code == "closed"


def test_run_transaction_rejects_async_function(kv: SyncClient) -> None:
    async def body(txn: SyncTransaction) -> None:
        txn.put(b"a", b"1")

    with pytest.raises(TypeError, match="use `def`, not `async def`"):
        kv.run_transaction(body)
    assert kv.get(b"a") is None


def test_close_from_callback_raises_and_leaves_client_usable(kv: SyncClient) -> None:
    errors: list[RuntimeError] = []
    called = threading.Event()

    def on_lost() -> None:
        try:
            kv.close()
        except RuntimeError as error:
            errors.append(error)
        called.set()

    with kv.lease(1.0, on_lost=on_lost) as lease:
        kv.revoke_lease(lease.id)
        assert called.wait(PATIENCE_S)
    assert "must not make blocking calls" in str(errors[0])
    kv.put(b"a", b"")


def test_sys_exit_in_callback_does_not_stop_client(kv: SyncClient, caplog: pytest.LogCaptureFixture) -> None:
    """`sys.exit` would terminate only the client's thread, not the process."""
    with kv.lease(1.0, on_lost=sys.exit) as lease:
        kv.revoke_lease(lease.id)
        block_until(lambda: "cannot exit the process" in caplog.text)
        kv.put(b"a", b"")


def test_generator_can_be_collected_on_client_thread(kv: SyncClient) -> None:
    for number in range(3):
        kv.put(b"%d" % number, b"")
    references = [kv.scan(prefix=b"", page_records=1)]
    next(references[0])

    async def drop() -> None:
        references.clear()
        gc.collect()

    kv._thread().run(drop)
    assert kv.get(b"1") is not None


@pytest.fixture
def ctrl_c() -> Iterator[None]:
    """Install Python's default SIGINT handler, because shells start background jobs with SIGINT ignored."""
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    yield
    signal.signal(signal.SIGINT, previous)


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_while_waiting_for_lock_leaves_queue(kv: SyncClient) -> None:
    queue = lock_prefix("a")
    kv.append(queue + b"p", b"")
    for delay_s in (0.0, 0.002, 0.01, 0.1):
        interrupt = threading.Timer(delay_s, signal.pthread_kill, (threading.get_ident(), signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012  # the signal can arrive on any line
            interrupt.start()
            with kv.lock("a"):
                raise AssertionError("acquired a lock that is already held")
        interrupt.join()
        block_until(lambda: kv.range(prefix=queue, count_only=True).count == 1)


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_delivered_to_another_thread_interrupts_call(kv: SyncClient) -> None:
    """The signal does not wake the main thread, just as when it arrives right before the thread blocks."""
    stop = threading.Event()
    other = threading.Thread(target=stop.wait)
    other.start()
    assert other.ident is not None
    with kv.watch(prefix=b"k") as watch:
        interrupt = threading.Timer(0.01, signal.pthread_kill, (other.ident, signal.SIGINT))
        with pytest.raises(KeyboardInterrupt):  # noqa: PT012  # the signal can arrive on any line
            interrupt.start()
            next(watch)
        interrupt.join()
    stop.set()
    other.join()


@pytest.mark.usefixtures("ctrl_c")
def test_ctrl_c_while_reading_loses_no_event(kv: SyncClient) -> None:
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

    def raise_timeout(*_: object) -> NoReturn:
        raise TimeoutError("soft time limit exceeded")

    previous = signal.signal(signal.SIGALRM, raise_timeout)
    yield lambda: signal.setitimer(signal.ITIMER_REAL, 0.1)
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, previous)


def test_exception_from_signal_handler_cancels_call(kv: SyncClient, alarm: Callable[[], object]) -> None:
    with kv.watch(prefix=b"k") as watch:
        with pytest.raises(TimeoutError):  # noqa: PT012  # the signal can arrive on any line
            alarm()
            next(watch)
        kv.put(b"k", b"")
        assert next(watch).key == b"k", "the interrupted call must not consume the event"
    holder = kv.append(lock_prefix("a") + b"p", b"")
    with pytest.raises(TimeoutError):  # noqa: PT012
        alarm()
        with kv.lock("a"):
            raise AssertionError("acquired a lock that is already held")
    kv.delete(holder.key)
    with kv.lock("a", wait_s=PATIENCE_S):
        pass


def test_dropping_iterators_on_two_threads_does_not_deadlock(kv: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    """Garbage collection can make a submitting thread wait for the loop, so the loop must never wait for it."""
    kv.txn(success=[Put(b"%d" % number, b"") for number in range(3)])
    caller_refs, loop_refs = ([kv.scan(prefix=b"", page_records=1)] for _ in range(2))
    next(caller_refs[0]), next(loop_refs[0])
    submit = asyncio.run_coroutine_threadsafe

    def drop_and_submit(work: Coroutine[Any, Any, object], loop: asyncio.AbstractEventLoop) -> object:
        monkeypatch.undo()
        loop.call_soon_threadsafe(loop_refs.clear)
        caller_refs.clear()
        return submit(work, loop)

    monkeypatch.setattr(asyncio, "run_coroutine_threadsafe", drop_and_submit)
    assert kv.get(b"1") is not None


def test_ctrl_c_just_after_acquiring_lock_releases_it(kv: SyncClient, monkeypatch: pytest.MonkeyPatch) -> None:
    lock = kv.lock("a")
    run = lock._thread.run

    def run_and_interrupt(work: Callable[[], object]) -> None:
        run(work)  # type: ignore[arg-type]
        raise KeyboardInterrupt

    monkeypatch.setattr(lock._thread, "run", run_and_interrupt)
    with pytest.raises(KeyboardInterrupt), lock:
        pass
    monkeypatch.undo()
    with kv.lock("a", wait_s=PATIENCE_S):
        pass


def interrupt_at(step: int, call: Callable[[], object], functions: str) -> KeyboardInterrupt | None:
    """Raise in `call` before instruction number `step`, counting those of functions whose names match `functions`.

    Returns the exception, whose traceback keeps the frames alive, or None if `call` has fewer instructions.
    """
    steps = itertools.count()

    def trace(frame: FrameType, event: str, _: object) -> Any:
        if not re.search(functions, frame.f_code.co_qualname):
            return None
        frame.f_trace = trace  # Python 3.13 ignores the next line without this
        frame.f_trace_opcodes = True
        if event in ("call", "opcode") and next(steps) == step:
            raise KeyboardInterrupt
        return trace

    previous = sys.gettrace()
    sys._getframe().f_trace_opcodes = True  # Python 3.12 needs this before `settrace`
    sys.settrace(trace)
    try:
        call()
    except KeyboardInterrupt as interrupt:
        return interrupt
    finally:
        sys.settrace(previous)
    assert next(steps) <= step, "the interrupt was swallowed"
    return None


def is_held(kv: SyncClient, context: SyncContext[Any]) -> bool:
    """Wait for any release in the background, and return whether `context` still holds its lease or lock."""
    kv.status()  # the loop starts calls in order
    block_until(lambda: not kv._thread()._tasks)
    return not context._wrapped.lost or kv.range(prefix=b"_lock/").count > 0


@pytest.mark.parametrize(
    ("create", "functions"),
    [
        (
            lambda kv: kv.lock("a"),
            "use_context|SyncContext|_WatchedExit|ClientThread._?run|call_as_caller",
        ),
        (lambda kv: kv.lease(PATIENCE_S), "use_context"),
        (lambda kv: kv.election("a").campaign(b"me"), "use_context"),
    ],
    ids=["lock", "lease", "election"],
)
def test_signal_at_any_instruction_of_with_releases(
    kv: SyncClient, create: Callable[[SyncClient], SyncContext[Any]], functions: str
) -> None:
    """The context, the `as` value and the traceback all outlive the statement."""
    context = create(kv)

    def use_context() -> None:
        with context as held:
            assert not held.lost

    step = 0
    while interrupt := interrupt_at(step, use_context, functions):
        assert not is_held(kv, context), "".join(traceback.format_exception(interrupt))
        step += 1
    assert step > 10, "the instructions were not traced"


def test_signal_before_exit_stack_submits_release_still_releases(kv: SyncClient) -> None:
    context = kv.lock("a")
    stack = ExitStack()
    stack.enter_context(context)
    assert interrupt_at(0, stack.close, "ClientThread.submit")
    assert not is_held(kv, context)


def test_lock_entered_without_with_is_held_until_exit(kv: SyncClient) -> None:
    context = kv.lock("a")
    exit_method = context.__exit__
    context.__enter__()
    del exit_method
    assert is_held(kv, context)
    context.__exit__(None, None, None)
    assert not is_held(kv, context)

    with ExitStack() as stack:
        stack.enter_context(context)
        stack.pop_all()
    assert is_held(kv, context)


def test_collected_generator_holds_its_lock_until_its_block_ends(kv: SyncClient) -> None:
    context = kv.lock("a")
    was_held = []

    def generate(_: object) -> Iterator[None]:
        with context:
            try:
                yield
            finally:
                was_held.append(is_held(kv, context))

    cycle = SimpleNamespace()
    cycle.generator = generate(cycle)
    next(cycle.generator)
    del cycle
    gc.collect()
    assert was_held == [True]
    assert not is_held(kv, context)


def test_failed_with_does_not_release_another_block(kv: SyncClient) -> None:
    context = kv.lock("a")
    with context:
        with pytest.raises(RuntimeError, match="already holds"), context:
            pass
        assert is_held(kv, context)


@pytest.mark.parametrize("started", [True, False])
def test_ctrl_c_during_submission_cancels_call(kv: SyncClient, monkeypatch: pytest.MonkeyPatch, started: bool) -> None:
    watch = kv.watch(prefix=b"k")
    loop = kv._thread()._loop
    submit = loop.call_soon_threadsafe

    def submit_and_interrupt(callback: Callable[[], object]) -> NoReturn:
        monkeypatch.undo()
        submit(callback)
        if started:
            block_until(lambda: watch._wrapped._stream._waiter)
        raise KeyboardInterrupt

    monkeypatch.setattr(loop, "call_soon_threadsafe", submit_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        next(watch.revisions())
    kv.put(b"k", b"")
    assert next(watch).key == b"k", "the interrupted call must not consume the event"


def test_watch_rejects_concurrent_readers(kv: SyncClient) -> None:
    with kv.watch(prefix=b"") as watch, ThreadPoolExecutor(1) as pool:
        reader = pool.submit(next, watch)
        block_until(lambda: watch._wrapped._stream._waiter)
        with pytest.raises(RuntimeError, match="one task at a time"):
            next(watch)
        kv.put(b"a", b"")
        assert reader.result(PATIENCE_S).key == b"a"
        revisions = watch.revisions()
        kv.put(b"b", b"")
        assert next(revisions)[0].key == b"b"
        reader = pool.submit(next, watch)
        block_until(lambda: watch._wrapped._stream._waiter)
        watch.close()
        with pytest.raises(StopIteration):
            reader.result(PATIENCE_S)
    assert list(revisions) == list(watch) == []


def test_script_exits_with_open_iterators_watches_and_locks(tmp_path: Path) -> None:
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
    process = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=PATIENCE_S * 2, cwd=os.getcwd()
    )
    assert (process.stdout, process.stderr, process.returncode) == ("done\n", "", 0)


@pytest.mark.parametrize(
    ("async_class", "sync_class", "async_only"),
    [
        # Blocking code needs none of these: the client starts on first use, `run_transaction` handles backoff, `backup`
        # reads exports and changes, and only `kvstore redis` calls `run_commands`.
        (Client, SyncClient, {"changes", "export", "run_commands", "start", "wait_for_others"}),
        (Election, SyncElection, set()),
        (Watch, SyncWatch, {"standing"}),  # `with` already waits until the watch is established
        (Transaction, SyncTransaction, set()),
    ],
)
def test_blocking_api_mirrors_async_api(async_class: type, sync_class: type, async_only: set[str]) -> None:
    def public_members(cls: type) -> dict[str, object]:
        return {name: inspect.getattr_static(cls, name) for name in dir(cls) if not name.startswith("_")}

    def arguments(call: object) -> list[tuple[str, object, object]]:
        assert callable(call)
        parameters = inspect.signature(call).parameters.values()
        return [(param.name, param.kind, param.default) for param in parameters if param.name != "self"]

    async_members = public_members(async_class)
    sync_members = public_members(sync_class)
    assert set(async_members) - set(sync_members) == async_only
    assert set(sync_members) <= set(async_members)
    for name, member in async_members.items():
        if name not in async_only and inspect.isfunction(member):
            assert arguments(sync_members[name]) == arguments(member), name


def test_blocking_methods_have_blocking_return_annotations() -> None:
    """Regression test: `help(kvstore.SyncClient)` used to show `AsyncIterator`."""
    return_types = {
        name: inspect.signature(getattr(SyncClient, name)).return_annotation for name in ("scan", "leases", "watch")
    }
    assert return_types == {"scan": "Iterator[Record]", "leases": "Iterator[int]", "watch": "SyncWatch"}


def test_blocking_client_supports_digests_and_elections(kv: SyncClient) -> None:
    revision = kv.put(b"a", b"1").revision
    digest = kv.digest(revision=revision)
    assert digest.count == 1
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
