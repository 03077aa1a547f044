"""`/uptime`, which tells an uptime monitor whether the shop can take payments and send emails.

Unlike `/readyz`, it fails in every process at the same time, so a load balancer must not use it. It is public, and
therefore gives no reason and answers from a cached result.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from aiohttp import web

import kvstore
from services.shared.http.responses import json_response
from services.shared.incidents.kinds import OUTAGES
from services.shared.incidents.records import read_incidents
from services.shared.problems import Problem
from services.shared.serving.app import OUTAGE_GRACE_S
from services.shared.serving.monitor import Monitor
from services.shared.store.alarms import QUOTA
from services.shared.store.owners import Service


def add_uptime_route(app: web.Application, check: Callable[[], Awaitable[Problem | None]]) -> None:
    monitor = Monitor(check, OUTAGE_GRACE_S, log_message="the uptime check failed")

    async def handle(request: web.Request) -> web.Response:
        if await monitor.problem() is not None:
            raise Problem("shop_impaired", "See the overview in the back office")
        return json_response(b'{"status":"ok"}')

    app.add_routes([web.get("/uptime", handle)])
    app.on_shutdown.append(monitor.stop)


async def find_outage(store: kvstore.Client, service: Service) -> Problem | None:
    """Return why a service cannot take payments or send emails, or None if it can."""
    try:
        kinds = {incident.kind for incident in await read_incidents(store, service) if incident.kind in OUTAGES}
        status = await store.status()
    except kvstore.KvError as error:
        return Problem("shop_impaired", f"The store is not responding ({error.code})")
    if QUOTA in status.alarms:
        kinds.add(QUOTA)
    return Problem("shop_impaired", ", ".join(sorted(kinds))) if kinds else None
