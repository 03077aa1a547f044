"""Hands the states that a restore or a rollback has left behind to the review (`services/orders/lost_period/`).

A restore puts a copy of each later state into `data/rollback/later/`: the end of the backups, and the store that it
replaces. Only a running shop can be compared with them, so its next start copies what was lost and deletes them. The
backup process completes that if it failed, and does the same for each chain that a rollback has ended.

Failing to read a later state never stops a restore or a start. The review then says that none could be read.
"""

from __future__ import annotations

import asyncio
import shutil
import subprocess
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import kvstore
from kvstore import unstable
from kvstore.unstable import make_private_directory
from services.admin.own_shop.archive import Chain, Generation, is_marked_lost
from services.admin.own_shop.layout import ARMED_MARKER, KEYS_FILE, KVSTORE_COMMAND
from services.orders.lost_period.copying import copy_lost_period, is_same_shop
from services.shared.private_files import copy_directory, replace_file
from services.users.erasure.erased_list import report_undone

# Each directory is named `{time}-{node name}`, and `.part` marks one that is incomplete.
_LATER_STATES: Final = ARMED_MARKER.with_name("later")
_NODE_NAME: Final = "n1"
_DAMAGE_CODES: Final = ("wal_damaged", "state_damaged")
_RETRY_INTERVAL_S: Final = 10.0
_ATTEMPTS_MAX: Final = 12  # a store from an earlier release gets the necessary permission within seconds of its start

Report = Callable[[str], None]


def save_chain(shop_dir: Path, generation: Generation, chain: Chain, report: Report) -> None:
    """Save the state at the end of a chain of backups."""

    def restore(target: Path) -> None:
        options = f"--chain={generation.chains.index(chain) + 1}", f"--identity={shop_dir / KEYS_FILE}"
        command = [*KVSTORE_COMMAND, "restore", str(generation.path / "store"), *options, f"--data-dir={target}"]
        result = subprocess.run(command, capture_output=True, text=True)  # noqa: S603  # trusted command
        if result.returncode:
            raise kvstore.StartupError(result.stderr.strip())

    _save(shop_dir, f"{chain.time_ms}-{unstable.EMBEDDED_NODE}", generation.path, restore, report)


def save_node(shop_dir: Path, node_dir: Path, written_ms: int, report: Report) -> None:
    """Save the state of a stopped node, without changing its directory."""
    _save(shop_dir, f"{written_ms}-{_NODE_NAME}", node_dir, partial(copy_directory, node_dir), report)


def _save(shop_dir: Path, name: str, source: Path, create: Callable[[Path], None], report: Report) -> None:
    report(f"Reading {source}, to show you what was lost.")
    incomplete = shop_dir / _LATER_STATES / f"{name}.part"
    try:
        make_private_directory(incomplete.parent)
        shutil.rmtree(incomplete, ignore_errors=True)
        create(incomplete)
        incomplete.rename(incomplete.with_suffix(""))
    except (OSError, kvstore.StartupError) as error:
        report(f"The review cannot show the later changes in {source}: {error}")
        shutil.rmtree(incomplete, ignore_errors=True)


def list_later_states(shop_dir: Path) -> list[Path]:
    """Return the saved states, newest first."""
    return sorted((path for path in (shop_dir / _LATER_STATES).glob("*/") if not path.suffix), reverse=True)


async def copy_later_states(store: kvstore.Client, shop_dir: Path, report: Report) -> None:
    """Copy the lost period from each saved state, and delete the state. An intact one that fails is retried."""
    for state in list_later_states(shop_dir):
        try:
            async with unstable.open_node_copy(state, state.name.partition("-")[2]) as later:
                if await is_same_shop(later, store):  # a restore may also replace an unrelated shop
                    await report_undone(later, store)
                    await copy_lost_period(later, store, report)
        except kvstore.KvError as error:
            if error.code not in _DAMAGE_CODES:
                is_upgrading = error.code == "access_denied"
                reason = "the shop is being upgraded. It will appear within a minute" if is_upgrading else error
                report(f"Cannot show the lost period in {state} yet: {reason}")
                continue
            # The error's advice is for a node in use, and would have the owner repair this disposable copy.
            report(
                f"The replaced database is damaged, so the review shows only what the backups contain [{error.code}]."
            )
        await asyncio.to_thread(shutil.rmtree, state)


async def watch_later_states(
    store: kvstore.Client, shop_dir: Path, generations: Callable[[], Iterable[Path]], report: Report
) -> None:
    """Copy the saved states, and the chains in `generations` that a rollback has ended. Runs until cancelled."""
    attempts = 0
    while True:
        try:
            await asyncio.to_thread(_save_lost_chains, shop_dir, generations(), report)
            await copy_later_states(store, shop_dir, report)
            attempts = attempts + 1 if list_later_states(shop_dir) else 0
            if attempts >= _ATTEMPTS_MAX:  # the originals remain, and these copies contain personal data
                await asyncio.to_thread(shutil.rmtree, shop_dir / _LATER_STATES)
                report("Gave up reading the lost period, so the review may not show all of it.")
        except OSError as error:
            report(f"Cannot show the lost period: {error}")
        await asyncio.sleep(_RETRY_INTERVAL_S)


def _save_lost_chains(shop_dir: Path, generations: Iterable[Path], report: Report) -> None:
    for path in generations:
        with suppress(kvstore.StartupError):  # the daily check reports a damaged manifest
            generation = Generation.read(path)
            for chain in generation.chains:
                marker = shop_dir / ARMED_MARKER.with_name(f"shown-{chain.time_ms}")
                if is_marked_lost(path, chain) and not marker.exists():
                    save_chain(shop_dir, generation, chain, report)
                    replace_file(marker, b"")
