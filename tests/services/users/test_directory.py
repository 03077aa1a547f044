"""The staff search for accounts, and the names of colleagues."""

from __future__ import annotations

import time

import pytest

import kvstore
from services.shared.api.paging import PageQuery
from services.shared.auth.tokens import Role
from services.shared.problems import Problem
from services.users.accounts import directory
from services.users.accounts.accounts import account_puts
from services.users.accounts.directory import Directory
from services.users.email_index import email_key
from services.users.records import EVENTS, User, newest_key, user_key
from tests.support.shop.shop import Shop

pytestmark = pytest.mark.integration

NAMES = ("Ada Lovelace", "Anne-Marie Müller", "张伟", "Grace Hopper")


async def add_accounts(store: kvstore.Client, ids: range) -> None:
    for start in range(0, len(ids), 100):
        puts: list[kvstore.Operation] = []
        for user_id in ids[start : start + 100]:
            name = NAMES[user_id % len(NAMES)]
            user = User(user_id, f"buyer{user_id}x@example.com", name, 0, Role.CUSTOMER, "h" * 97, 1)
            puts += await account_puts(store, user, await email_key(store, user.email))
        await store.txn(success=puts)


async def test_pages_list_every_match_once(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(directory, "_ACCOUNTS_PER_READ", 7)
    monkeypatch.setattr(directory, "_LINES_PER_SLICE", 5)
    await add_accounts(store, range(1, 30))
    await store.put(user_key(4), b"damaged")
    search = Directory(store)
    page = await search.find("ada", None, PageQuery(limit=3))
    ids = page.data
    while page.has_more:
        page = await search.find("ada", None, PageQuery(limit=3, starting_after=page.next_cursor))
        ids += page.data
    assert ids == [28, 24, 20, 16, 12, 8]


async def test_search_fails_instead_of_omitting_accounts(
    store: kvstore.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await add_accounts(store, range(1, 3))
    monkeypatch.setattr(directory, "_CATCH_UP_S", -1)
    with pytest.raises(Problem) as raised:
        await Directory(store).find("buyer", None, PageQuery())
    assert raised.value.code == "store_unavailable"


async def test_accounts_are_reloaded_after_events_were_lost(store: kvstore.Client) -> None:
    search = Directory(store)
    await add_accounts(store, range(1, 3))
    assert (await search.find("buyer", None, PageQuery())).data == [2, 1]
    lost = [kvstore.Delete(user_key(2)), kvstore.Delete(newest_key(2)), kvstore.Delete(EVENTS.prefix, end=EVENTS.end)]
    await store.txn(success=lost)
    assert (await search.find("buyer", None, PageQuery())).data == [1]


async def test_only_staff_read_names_and_only_customers_count_as_viewed(shop: Shop) -> None:
    colleague, customer, staff = await shop.register(Role.STAFF), await shop.register(), await shop.staff()
    path = f"/v1/user-names?ids={colleague.id},{customer.id},7"
    for forbidden in (path, "/v1/users?q=ada"):
        assert (await shop.users.get(forbidden, headers=customer.account_headers)).status == 403
    names = (await (await shop.users.get(path, headers=staff.account_headers)).json())["names"]
    assert names == {str(colleague.id): "Ada", str(customer.id): "Ada"}
    for person, is_viewed in ((colleague, False), (customer, True)):
        views = await shop.store.range(prefix=b"users/audit/about/users/%d/" % person.id)
        assert bool(views.records) is is_viewed


@pytest.mark.slow
async def test_search_stays_quick_with_100_000_accounts(store: kvstore.Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run with `-s` to see the CPU times, which include the embedded store's."""
    monkeypatch.setattr(directory, "_CATCH_UP_S", 600)
    await add_accounts(store, range(1, 100_001))
    search = Directory(store)
    for text, count in (("first search", 0), ("buyer17x", 1), ("nobody", 0), ("mueller anne", 20), ("z", 20)):
        started_s = time.process_time()
        assert len((await search.find(text, None, PageQuery())).data) == count
        cpu_s = time.process_time() - started_s
        print(f"{text}: {1000 * cpu_s:.0f} ms")
        assert cpu_s < 0.5 or text == "first search"
