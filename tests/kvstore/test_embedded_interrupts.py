"""An embedded store is unlocked, and can be opened again, wherever its opening was interrupted."""

from __future__ import annotations

import asyncio
import itertools
import sys
import threading
from pathlib import Path
from queue import SimpleQueue
from types import FrameType
from typing import Any

import pytest

import kvstore
from kvstore.client.bridge import client_thread
from kvstore.server.node import ServerNode
from kvstore.system.env import SystemFiles


def check_released(path: Path) -> None:
    release = SystemFiles().lock(str(path / "LOCK"))
    assert release is not None, "the directory is still locked"
    release()
    with kvstore.open_embedded_sync(path) as kv:
        kv.put(b"a", b"")
    assert "kvstore-client" not in [thread.name for thread in threading.enumerate()]


@pytest.mark.parametrize("open_store", [kvstore.open_embedded, kvstore.open_embedded_sync])
@pytest.mark.parametrize("stage", ["start", "expire_overdue_leases", "opened"])
def test_ctrl_c_while_waiting_for_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, open_store: Any, stage: str
) -> None:
    reached: SimpleQueue[None] = SimpleQueue()

    async def hang(_node: ServerNode) -> None:
        reached.put(None)
        await asyncio.Event().wait()

    def interrupt(results: SimpleQueue[object]) -> None:
        (results if stage == "opened" else reached).get()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(client_thread, "_wait_for_result", interrupt)
        if stage != "opened":
            patch.setattr(ServerNode, stage, hang)
        with pytest.raises(KeyboardInterrupt), open_store(tmp_path):
            pass
    check_released(tmp_path)


def test_ctrl_c_at_each_line_that_starts_a_blocking_client(tmp_path: Path) -> None:
    lines_left = 0

    def interrupt(frame: FrameType, event: str, _argument: object) -> Any:
        nonlocal lines_left
        if frame.f_code is not client_thread.ClientThread.__init__.__code__:
            return None
        lines_left -= event == "line"
        if not lines_left:
            raise KeyboardInterrupt
        return interrupt

    for lines in itertools.count(1):
        lines_left = lines
        kv = kvstore.open_embedded_sync(tmp_path / str(lines))
        (tmp_path / str(lines)).mkdir()
        tracer = sys.gettrace()
        sys.settrace(interrupt)
        try:
            kv.get(b"a")
        except KeyboardInterrupt:
            check_released(tmp_path / str(lines))
        else:
            break
        finally:
            sys.settrace(tracer)
            kv.close()
    assert lines > 10


@pytest.mark.parametrize("is_new", [False, True])
async def test_cancellation_at_each_step(tmp_path: Path, is_new: bool) -> None:
    """`asyncio.run` turns Ctrl-C into a cancellation."""
    for steps in range(25):
        path = tmp_path / str(steps if is_new else 0)
        path.mkdir(exist_ok=True)
        kv = kvstore.open_embedded(path)
        opening = asyncio.create_task(kv.start())
        for _ in range(steps):
            await asyncio.sleep(0)
        opening.cancel()
        await asyncio.wait([opening])
        if not opening.cancelled():
            opening.result()
            await kv.close()
        check_released(path)
