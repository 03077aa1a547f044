"""The permissions that the docs and `access_denied` errors suggest, granted through the CLI."""

from __future__ import annotations

import re
import shlex
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from kvstore import AccessDenied, Client, Put, connect
from kvstore.protocol.model import unchanged
from tests.kvstore.cli.commands import Shell
from tests.kvstore.client.queue.workers import run_typed_worker, wait_for_counts
from tests.kvstore.server.single_node import running_cluster

ROOT = Path(__file__).parents[3]
LONG_KEY = "k" * 70  # truncated in the store's message


@pytest.fixture
async def address(tmp_path: Path) -> AsyncIterator[str]:
    async with running_cluster(tmp_path) as cluster:
        yield cluster.address


@pytest.fixture
def shell(address: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Shell:
    return Shell(monkeypatch, capsys, address)


@pytest.fixture
async def app(address: str) -> AsyncIterator[Client]:
    secret = "s" * 32
    async with connect(address) as admin:
        await admin.access_add("anybody", admin=True)
        await admin.access_add("app", read=["app/"], write=["app/"], secret=secret)
    async with connect(f"kvstore://app:{secret}@{address}") as client:
        yield client


async def take_lock(kv: Client) -> None:
    async with kv.lock("billing"):
        pass


async def watch_users(kv: Client) -> None:
    async with kv.watch(prefix=("users",)):
        pass


async def test_deployment_page_grants_work(app: Client, shell: Shell) -> None:
    page = (ROOT / "docs/operate/deploy-store.md").read_text(encoding="utf-8")
    (grants,) = re.findall(r"kvstore access add app (.*)", page)
    await shell("access", "change", "app", *shlex.split(grants))
    await app.put("app/config", "1")
    users = app.collection("users", str)
    await users.put(1, "Ada")
    assert await users.get(1) == "Ada"
    await take_lock(app)
    async with app.election("billing").campaign("host-1"):
        assert await app.election("billing").leader() is not None

    async def send(txn: object, job: object) -> None:
        pass

    emails = app.queue("emails", int)
    await emails.put(1)
    async with run_typed_worker(emails, send):
        await wait_for_counts(emails, 0, 0, 0)


@pytest.mark.parametrize(
    ("call", "grant"),
    [
        (lambda kv: kv.collection("users").put(1, "Ada"), """--write '("users", 1)'"""),
        (lambda kv: kv.collection("users").append("Ada"), """--write '("users",)'"""),
        (watch_users, """--read '("users",)'"""),
        (take_lock, "--read-write _lock/billing"),
        (lambda kv: kv.election(("job", 7)).leader(), """--read '_lock/("job", 7)'"""),
        (lambda kv: kv.queue("a/b", int).put(1), "--write _queue/a%2Fb/"),
        (lambda kv: kv.queue("emails", int).counts(), "--read _queue/emails/"),
        (lambda kv: kv.txn([unchanged(b"flag", 0)], [Put("app/1", "")]), "--read flag"),
        (lambda kv: kv.add(LONG_KEY, 1), f"--read-write {LONG_KEY}"),
        (lambda kv: kv.delete("old"), "--read-write old"),
        (lambda kv: kv.range(prefix=""), "--read ''"),
    ],
)
async def test_denial_names_a_sufficient_grant(
    app: Client, shell: Shell, call: Callable[[Client], Awaitable[object]], grant: str
) -> None:
    with pytest.raises(AccessDenied, match=re.escape(f" {grant} ")) as caught:
        await call(app)
    assert not re.search(r"\\x|1\.0\.0", str(caught.value))
    await shell("access", "change", "app", "--read-write", "app/", *shlex.split(grant))
    await call(app)


async def test_denial_does_not_guess_a_grant(app: Client, shell: Shell) -> None:
    await shell("access", "change", "app", "--append", "log/")
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: app.range("a", "z"),
        lambda: app.range("_queue/emails/", "z"),
        lambda: app.delete("log/1"),
    ]
    for call in calls:
        with pytest.raises(AccessDenied) as caught:
            await call()
        assert "--" not in caught.value.message
