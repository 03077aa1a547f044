"""The foreground process of `start.py`: provisions access keys, creates the first admin, and reports readiness."""

from __future__ import annotations

import asyncio
import os
import secrets
import signal
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import aiohttp

import kvstore
from services.admin.access_keys import DEFAULT_PROGRAMS, provision_access_keys
from services.admin.own_shop.archive import ERASURES
from services.admin.permissions import SHOP_BACKUP
from services.admin.upgrades import approve_upgrades
from services.orders.records.restores import read_restore
from services.shared.auth.tokens import Role
from services.shared.local_shop import MAIN_STORE, LocalStore
from services.shared.private_files import ADMIN, create_private_file
from services.users.erasure.erased_list import count_accounts_erased_again

_STORE_TIMEOUT_S: Final = 1200.0  # matches the node's startup probe in deploy/kubernetes
_READY_TIMEOUT_S: Final = 300.0  # enough to load about 100,000 products on a busy machine
_POLL_INTERVAL_S: Final = 0.1
_REPORT_INTERVAL_S: Final = 30.0  # long enough that a normal start prints nothing


async def welcome(endpoints: str, email: str, marker_path: str, pages_url: str, *service_urls: str) -> None:
    """Set up the shop, approve any upgrade once it is healthy, and print its URL.

    If `email` is given, create an admin account and send the owner's notifications to it. Then create the file
    `marker_path`, if given.
    """
    store = LocalStore(MAIN_STORE.directory, endpoints)
    provision = partial(provision_access_keys, store.url(ADMIN), (*DEFAULT_PROGRAMS, SHOP_BACKUP), store.access)
    await _wait_for("the store", provision, _STORE_TIMEOUT_S)
    async with aiohttp.ClientSession(raise_for_status=True, timeout=aiohttp.ClientTimeout(2.0)) as session:
        for url in (*service_urls, pages_url):
            # A full store must not stop the start, because the back office tells the owner what to do about it.
            await _wait_for(url, partial(session.head, f"{url}/readyz?exclude=writes"), _READY_TIMEOUT_S)
    await approve_upgrades(store, store)
    try:
        await report_repeated_erasures(store)
    except kvstore.KvError as error:  # the shop can sell without this
        print(f"Warning: cannot check whether a restore erased accounts again: {error}", file=sys.stderr)
    if email:
        from services.orders.records.settings import StoredOwner, owner_write
        from services.shared.events.records import Grant
        from services.shared.store.ids import now_ms
        from services.users.service import create_staff

        password = secrets.token_urlsafe(12)
        async with kvstore.connect(store.url("users")) as client:
            # The account may already exist if an earlier run exited before printing the password.
            admin = await create_staff(client, email, password, "Owner", 0, Role.ADMIN, replace=True)
        async with kvstore.connect(store.url("orders")) as client:
            owner = StoredOwner(email, language="", grant=Grant(admin.id, now_ms()))
            await client.txn(success=[await owner_write(client, owner)])
        print(f"\nSign in as {email} with the password {password}")
        print("It will not be shown again. You can change it under Account.", flush=True)
        if marker_path:
            create_private_file(Path(marker_path)).close()
    print(f"\nYour shop is running. Its back office is at {os.environ.get('SHOP_URL') or pages_url}/staff", flush=True)


async def report_repeated_erasures(store: LocalStore) -> None:
    """Print how many accounts a restore has erased again, until the owner has reviewed it."""
    async with kvstore.connect(store.url("orders")) as orders, kvstore.connect(store.url("users")) as users:
        if (await read_restore(orders)).is_open and (count := await count_accounts_erased_again(users, Path(ERASURES))):
            print(f"\nAccounts erased again, because they were erased after the restored time: {count}.")
            print("If an intruder erased yours, create a new one with `create-staff --role admin`.", flush=True)


async def _wait_for(description: str, attempt: Callable[[], Awaitable[object]], timeout_s: float) -> None:
    """Retry `attempt` until it succeeds, and report a long wait. Exit with its last error after `timeout_s`."""
    deadline_s = time.monotonic() + timeout_s
    report_at_s = time.monotonic() + _REPORT_INTERVAL_S
    while True:
        try:
            await attempt()
        except (kvstore.KvError, aiohttp.ClientError, TimeoutError) as error:
            if time.monotonic() > deadline_s:
                sys.exit(
                    f"Timed out after {timeout_s:g} s waiting for {description}: {error}. See data/logs in your shop."
                )
            if time.monotonic() > report_at_s:
                report_at_s = time.monotonic() + _REPORT_INTERVAL_S
                print(f"Still waiting for {description}: {str(error) or 'no response'}", flush=True)
            await asyncio.sleep(_POLL_INTERVAL_S)
        else:
            return


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # exit on Ctrl-C without a traceback
    asyncio.run(welcome(*sys.argv[1:]))
