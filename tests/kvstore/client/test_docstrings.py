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


def example_of(call: object) -> str:
    """Return the indented code in a method's docstring."""
    lines = (inspect.getdoc(call) or "").splitlines()
    return textwrap.dedent("\n".join(line for line in lines if not line or line.startswith("    "))).strip()


EXAMPLES = {name: example_of(call) for name, call in vars(Client).items() if not name.startswith("_")}


class Enough(Exception):
    """Raised to stop an example that would otherwise run forever."""


async def nothing() -> None: ...


async def keep_writing(kv: Client) -> None:
    while True:
        await kv.put(b"order/1", b"one")


@pytest.mark.parametrize("name", [name for name, example in EXAMPLES.items() if example])
async def test_the_example_of_a_call_runs(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def note(*_values: object) -> None:
        if name == "watch":
            raise Enough

    names: dict[str, Any] = {"kvstore": kvstore, "print": note, "serve": nothing, "run_the_billing": nothing}
    names |= {"math": math, "time": time}
    exec("async def example(kv):\n" + textwrap.indent(EXAMPLES[name], "    "), names)
    async with kvstore.open_embedded("shop.data") as kv:
        for key, value in ((b"stock/42", b"3"), (b"cart/1", b"one"), (b"user/1", b"Ada")):
            await kv.put(key, value)
        if name.startswith("access_"):
            await kv.access_add("ops", admin=True)
            if name != "access_add":
                await kv.access_add("shop")
        if name != "watch":
            await names["example"](kv)
            return
        writing = asyncio.create_task(keep_writing(kv))
        with pytest.raises(Enough):
            await names["example"](kv)
        writing.cancel()


def test_the_blocking_calls_show_their_examples_without_asyncio() -> None:
    shown = {name: example_of(call) for name, call in vars(SyncClient).items() if not name.startswith("_")}
    assert 'kv.put(("user", 1), "Ada")' in shown["put"]
    assert not [name for name, example in shown.items() if "await " in example or "async " in example]
