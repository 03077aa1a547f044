"""A machine that reaches the store, but cannot use the sandbox provider or the mail server."""

from __future__ import annotations

import re
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from enum import StrEnum

import kvstore
from bench.rig.shop import Shop
from kvstore import unstable

_MACHINE = ("worker 2", "orders 2")  # workers take payments, and order services send emails


class CutOff(StrEnum):
    REFUSED = "refused connections"
    TIMEOUT = "timeouts"
    REVOKED = "revoked credentials"


@asynccontextmanager
async def cut_off_machine(shop: Shop, fault: CutOff) -> AsyncIterator[None]:
    """Restart one machine with broken settings, and again with its own once the block has succeeded."""
    originals = {name: shop.services[name].environment for name in _MACHINE}
    with socket.socket() as dead_end:
        dead_end.bind(("127.0.0.1", 0))
        if fault is CutOff.TIMEOUT:
            dead_end.listen()  # the kernel accepts connections, which nobody answers
        address = f"127.0.0.1:{dead_end.getsockname()[1]}"
        mail_url = originals["orders 2"]["MAIL_URL"]
        assert mail_url
        if fault is CutOff.REVOKED:
            broken = {"SANDBOX_PSP_API_KEY": "revoked", "MAIL_URL": mail_url.replace("//", "//shop:revoked@")}
        else:
            broken = {"SANDBOX_PSP_URL": f"http://{address}", "MAIL_URL": re.sub(r"//[^?]+", f"//{address}", mail_url)}
        await _restart(shop, {name: original | broken for name, original in originals.items()})
        yield
        await _restart(shop, originals)


async def away_revision(store: kvstore.Client, queue: unstable.Queue) -> int:
    """Return the revision at which a worker's current absence began, or 0 if none is away."""
    members = await store.range(prefix=queue.workers_prefix + b"member/")
    return max((member.mod_revision for member in members.records if member.value == b"away"), default=0)


async def _restart(shop: Shop, environments: dict[str, dict[str, str | None]]) -> None:
    shop.kill(*environments)
    for name, environment in environments.items():
        shop.services[name].environment = environment
    await shop.start(*environments)
