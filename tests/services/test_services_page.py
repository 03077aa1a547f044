"""Tests that the service documentation in docs/shop matches the code, and that its curl examples work."""

from __future__ import annotations

import ast
import json
import re
import shlex
import shutil
import sys
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from pathlib import Path

import aiohttp
import pytest

import kvstore
from bench.rig.environment import ROOT
from services.contracts.events import ORDER_TYPES, USER_TYPES
from services.contracts.orders import HoldReason
from services.orders.jobs import DEAD_LETTER_REASONS
from services.orders.payments import payment_jobs
from services.orders.providers.loading import load_providers
from services.orders.providers.provider import Provider
from services.orders.records.orders import ATTENTION_CODES_MAX, Attention
from services.orders.rules.draft import PROVIDER_REFUSED
from services.shared.auth.tokens import Role
from services.shared.emails import mailers
from services.shared.work.worker import Worker
from services.users.command import create_staff as create_staff_command
from services.users.service import create_staff
from tests.support.shop.curl_examples import Shell, extract_commands, extract_functions
from tests.support.shop.event_history import check_changes_emit_events
from tests.support.shop.paid_shop import PaidShop
from tests.support.shop.psp import API_KEY, WEBHOOK_SECRET
from tests.support.time_limits import TEST_TIME_LIMIT_S

pytestmark = pytest.mark.integration

DOCS = ROOT / "docs/shop"
# The curl examples run in this page order.
PAGES = ("services", "users", "orders", "events", "programs", "prices", "invoices")
TEXT = "\n".join((DOCS / f"{name}.md").read_text(encoding="utf-8") for name in PAGES)
needs_curl = pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed: apt install curl")


@pytest.fixture
async def paid_shop(store: kvstore.Client, tmp_path: Path) -> AsyncIterator[PaidShop]:
    async with PaidShop(store, tmp_path, with_users=True) as shop:
        yield shop


@pytest.mark.slow
@needs_curl
async def test_curl_examples_get_documented_responses(
    store: kvstore.Client, paid_shop: PaidShop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # A slow machine needs minutes.
    monkeypatch.setattr("services.shared.auth.tokens.RECENT_SIGN_IN_S", TEST_TIME_LIMIT_S)
    shell = await _create_shell(store, paid_shop, tmp_path)
    for line in extract_commands(TEXT):
        await shell.run(line)
    assert shell.variables["SAME"] == shell.variables["FIRST"]
    unchanged = await check_changes_emit_events(store)
    assert not unchanged, "the examples must change every kind of record that has events"


def test_every_event_type_is_documented() -> None:
    table = (DOCS / "events.md").read_text(encoding="utf-8").partition("## The types")[2]
    assert set(re.findall(r"`([a-z]+\.[a-z_]+)`", table)) == {*ORDER_TYPES, *USER_TYPES}


async def _create_shell(store: kvstore.Client, paid_shop: PaidShop, tmp_path: Path) -> Shell:
    for email, password, role in _parse_staff_accounts(TEXT):
        await create_staff(store, email, password, "Staff", 0, role, replace=False)
    clients = {"USERS": paid_shop.shop.users, "ORDERS": paid_shop.shop.orders}
    variables = {name: str(client.make_url("")).rstrip("/") for name, client in clients.items()}
    directory = tmp_path / "shell"
    directory.mkdir()
    return Shell(extract_functions(TEXT), variables, directory)


def _parse_staff_accounts(page: str) -> Iterator[tuple[str, str, Role]]:
    for match in re.finditer(r"^STAFF_PASSWORD=(\S+) python -m services create-staff (.*)$", page, re.MULTILINE):
        options = create_staff_command.make_context("create-staff", shlex.split(match[2])).params
        yield options["email"], match[1], Role(options["role"])


def test_every_job_reason_code_is_documented() -> None:
    """This covers the codes for dead-lettered jobs and for orders that need attention."""
    table = TEXT[TEXT.index("## Background work") :].partition("\n## ")[0]
    documented = [*DEAD_LETTER_REASONS, *re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)]
    assert len(documented) == len(set(documented))
    assert set(documented) == set(_reason_codes())


def test_order_can_hold_every_attention_code() -> None:
    """The limit must leave room for codes added by other versions."""
    assert len(set(_reason_codes())) * 2 < ATTENTION_CODES_MAX


def _reason_codes() -> Iterator[str]:
    calls = ("Again", "Park", "again")
    for path in (ROOT / "services").rglob("*.py"):
        source = path.read_text(encoding="utf-8")
        if not any(f"{name}(" in source for name in calls):  # parsing all files takes several seconds
            continue
        tree = ast.parse(source)
        for node in ast.walk(tree):
            if not isinstance(node, ast.Call):
                continue
            name = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            if name in calls and node.args:
                first = node.args[0]
                if isinstance(first, ast.Constant):
                    yield str(first.value)
                elif isinstance(first, ast.Name) and first.id.isupper():
                    yield getattr(import_module(".".join(path.relative_to(ROOT).with_suffix("").parts)), first.id)
    # These are passed through variables, so the scan above misses them.
    yield from (
        payment_jobs.VOID_REFUSED,
        PROVIDER_REFUSED,
        payment_jobs.KEY_REUSED,
        mailers.MAILER_FAILED,
        mailers.EMAIL_REFUSED,
        mailers.TEMPLATE_FAILED,
        Worker.INTERNAL,
        Worker.STORE_REFUSED,
        Worker.UNKNOWN_KIND,
        Worker.UNREADABLE,
        *Attention,
        *HoldReason,
    )


def _install_example_module(name: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    example = re.search(rf"^```python\n(# {name}\.py\n.*?)^```$", TEXT, re.MULTILINE | re.DOTALL)
    assert example is not None
    (directory / f"{name}.py").write_text(example[1])
    monkeypatch.syspath_prepend(str(directory))
    monkeypatch.delitem(sys.modules, name, raising=False)


async def test_example_provider_accepts_payment(
    store: kvstore.Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _install_example_module("shop_payments", tmp_path, monkeypatch)
    (open_provider,) = load_providers(["shop_payments:open_provider"])
    secrets = tmp_path / "payments.json"
    monkeypatch.setenv("SHOP_PAYMENTS", str(secrets))

    class Shop(PaidShop):
        def open_provider(self, session: aiohttp.ClientSession) -> Provider:
            url = str(self.psp.make_url(""))
            secrets.write_text(json.dumps({"url": url, "api_key": API_KEY, "webhook_secrets": [WEBHOOK_SECRET]}))
            return open_provider(session)

    async with Shop(store, tmp_path) as paid_shop:
        await paid_shop.shop.stock(paid_shop.staff, "cup", 2)
        order = await paid_shop.place_order({"cup": 1})
        await paid_shop.pay(order)
        await paid_shop.wait_for_order(order, payment_status="paid")
