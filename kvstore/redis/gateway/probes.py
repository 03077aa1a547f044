"""The gateway's HTTP listener for health probes and Prometheus.

- `/livez`: 200 while the process is responsive. Restart it if there is no response.
- `/readyz`: 200 while the gateway can use its cluster. Otherwise 503, and clients should use another gateway.
- `/metrics`: the CPU time that each access key has used, and how long it was throttled (`TimeShares`).

Responses reveal no records or secrets, so the port needs neither TLS nor authentication. Each connection serves one
request.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterator

from aiohttp import web
from prometheus_client.core import CounterMetricFamily
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest
from prometheus_client.registry import CollectorRegistry

from kvstore.shares import Balance, TimeShares
from kvstore.system.monitoring_server import MonitoringServer

# Few probes run concurrently, and each holds a file descriptor.
_CONNECTIONS_MAX = 16
_NOT_FOUND = "this address serves GET /livez, GET /readyz and GET /metrics\n"
_NOT_READY = "not ready: the gateway cannot use its cluster; see its log for details\n"


def create_probe_server(is_ready: Callable[[], bool], time_shares: TimeShares) -> MonitoringServer:
    registry = CollectorRegistry()
    registry.register(KeyTimeCollector(time_shares))

    def respond(request: web.BaseRequest) -> web.Response:
        match request.method, request.path:
            case "GET", "/readyz" if not is_ready():
                response = web.Response(status=503, text=_NOT_READY)
            case "GET", "/livez" | "/readyz":
                response = web.Response(text="ok\n")
            case "GET", "/metrics":
                response = web.Response(body=generate_latest(registry), headers={"Content-Type": CONTENT_TYPE_LATEST})
            case _:
                response = web.Response(status=404, text=_NOT_FOUND)
        response.force_close()
        return response

    return MonitoringServer(respond, lambda: _CONNECTIONS_MAX, asyncio.get_running_loop().call_later)


class KeyTimeCollector:
    def __init__(self, time_shares: TimeShares) -> None:
        self._time_shares = time_shares

    def collect(self) -> Iterator[CounterMetricFamily]:
        by_key = defaultdict[str, list[Balance]](list)
        for account, balance in self._time_shares.balances.items():
            by_key[account if isinstance(account, str) else "(not logged in)"].append(balance)
        busy = CounterMetricFamily("kvstore_key_busy_seconds", "Processing time used by an access key.", labels=["key"])
        held = CounterMetricFamily("kvstore_key_held_seconds", "Time spent throttled, by access key.", labels=["key"])
        for key, balances in by_key.items():
            busy.add_metric([key], sum(balance.used_s for balance in balances))
            held.add_metric([key], sum(balance.waited_s for balance in balances))
        yield busy
        yield held
