"""Run the examples in the `Client` docstrings against an embedded store."""

from __future__ import annotations

import asyncio
import inspect
import math
import textwrap
import time
from pathlib import Path
from typing import Any

import pytest

import kvstore
from kvstore import Client, SyncClient


def extract_example(method: object) -> str:
    lines = (inspect.getdoc(method) or "").splitlines()
    return textwrap.dedent("\n".join(line for line in lines if not line or line.startswith("    "))).strip()


EXAMPLES = {name: extract_example(method) for name, method in vars(Client).items() if not name.startswith("_")}


class StopExample(Exception):
    """Raised to stop an example that would otherwise run forever."""


async def noop() -> None: ...


async def keep_writing(kv: Client) -> None:
    while True:
        await kv.put(b"order/1", b"one")


@pytest.mark.parametrize("name", [name for name, example in EXAMPLES.items() if example])
async def test_docstring_example_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def fake_print(*_values: object) -> None:
        if name == "watch":
            raise StopExample

    namespace: dict[str, Any] = {"kvstore": kvstore, "print": fake_print, "serve": noop, "run_billing": noop}
    namespace |= {"math": math, "time": time}
    exec("async def example(kv):\n" + textwrap.indent(EXAMPLES[name], "    "), namespace)
    async with kvstore.open_embedded("shop.data") as kv:
        for key, value in ((b"stock/42", b"3"), (b"cart/1", b"one"), (b"user/1", b"Ada")):
            await kv.put(key, value)
        if name.startswith("access_"):
            await kv.access_add("ops", admin=True)
            if name != "access_add":
                await kv.access_add("shop")
        if name != "watch":
            await namespace["example"](kv)
            return
        writer = asyncio.create_task(keep_writing(kv))
        with pytest.raises(StopExample):
            await namespace["example"](kv)
        writer.cancel()


def test_blocking_examples_contain_no_async_syntax() -> None:
    examples = {name: extract_example(method) for name, method in vars(SyncClient).items() if not name.startswith("_")}
    assert 'kv.put(("user", 1), "Ada")' in examples["put"]
    assert not [name for name, example in examples.items() if "await " in example or "async " in example]
