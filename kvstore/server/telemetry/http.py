"""A node's HTTP listener for health checks and metrics.

- `/livez`: always 200. Restart the process if it does not respond.
- `/readyz`: 200 if the node can serve requests, otherwise 503 with the reason. The node must be a running member with a
  known leader, a working disk and no expired certificate, and must not be lagging (`raft/health/lag.py`).
- `/health`: the same in etcd's format, `{"health": "true", "reason": ""}`. It also fails while the quota is exceeded or
  the disk is stalled.
- `/metrics`: Prometheus metrics.

All endpoints are read-only and ignore the request body. If the node has certificates, the port serves HTTPS. On a
loopback address it also serves plain HTTP, for local probes and scrapers.
"""

from __future__ import annotations

from aiohttp import web
from prometheus_client.exposition import CONTENT_TYPE_LATEST, generate_latest

from kvstore.protocol.addresses import is_loopback_address
from kvstore.protocol.alarms import DISK_STALLED
from kvstore.protocol.errors import KvError
from kvstore.server.telemetry.metrics import MetricsSource, create_registry
from kvstore.server.writes.quota import QUOTA
from kvstore.system.env import Environment, Listener, Log, listen
from kvstore.system.monitoring_server import MonitoringServer
from kvstore.system.pauses import LoopPauses
from kvstore.system.rate_limited_log import RateLimitedLog

# Enough for a few scrapers, probes and users, at about 50 KiB each. The open file limit may lower this cap.
CONNECTIONS_MAX = 100
_TLS_REQUIRED_RESPONSE = (
    b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 23\r\nConnection: close\r\n\r\n"
    b"this port speaks https\n"
)


class HttpListener:
    def __init__(self, env: Environment, node: MetricsSource, log: Log) -> None:
        self._env = env
        self._log = RateLimitedLog(log, env.clock)
        self._node = node
        self._pauses = LoopPauses(env.clock, env.scheduler)
        self._registry = create_registry(node, self._pauses)
        self._socket: Listener | None = None
        self._server: MonitoringServer | None = None

    async def start(self, address: str) -> None:
        """Start listening. Raises OSError if the address cannot be bound."""
        self._server = MonitoringServer(self._respond, self._connection_limit, self._env.scheduler.call_later)
        self._socket = await listen(
            self._env,
            address,
            self._server.accept,
            self._log_handshake_failure,
            None if is_loopback_address(address) else _TLS_REQUIRED_RESPONSE,
            self._connection_limit,
        )
        self._pauses.start()

    @property
    def address(self) -> str:
        assert self._socket is not None, "the listener is not open"
        return self._socket.address

    async def stop(self) -> None:
        self._pauses.stop()
        if self._socket is not None:
            self._socket.close()
        if self._server is not None:
            await self._server.stop()

    def _connection_limit(self) -> int:
        return min(CONNECTIONS_MAX, self._env.shares.scrapers)

    def _log_handshake_failure(self, peer: str, error: KvError) -> None:
        self._log.warning("connection_refused", error.code, peer=peer, message=error.message)

    def not_ready_reason(self) -> str:
        """Return why this node is not ready to serve requests, or "" if it is."""
        if reason := self._node.unavailable_reason():
            return reason
        expires_in_s = self._node.certificate_expires_in_s()
        if expires_in_s is not None and expires_in_s <= 0:
            return "the certificate or one of its CAs has expired; run `kvstore certs show` for details"
        status = self._node.reporter.status()
        if status.storage_error:
            return f"the node is out of service: {status.storage_error}"
        if status.behind:
            return status.behind
        if not status.leader:
            return "no leader is known; check that a majority of the nodes are running"
        return ""

    def alarm(self) -> str:
        """Return the alarm that makes this node unhealthy, or "". Alarms about peers are ignored."""
        local_alarms = (
            alarm for alarm in self._node.reporter.status().alarms if alarm.partition(":")[0] in (QUOTA, DISK_STALLED)
        )
        return next((f"alarm: {alarm}" for alarm in local_alarms), "")

    def _respond(self, request: web.BaseRequest) -> web.Response:
        if request.method not in ("GET", "HEAD"):
            return _text_response(405, "use GET or HEAD\n")
        if request.path == "/livez":
            return _text_response(200, "ok\n")
        if request.path == "/readyz":
            reason = self.not_ready_reason()
            return _text_response(503 if reason else 200, f"not ready: {reason}\n" if reason else "ok\n")
        if request.path == "/health":
            reason = self.not_ready_reason() or self.alarm()
            return web.json_response(
                {"health": "false" if reason else "true", "reason": reason}, status=503 if reason else 200
            )
        if request.path == "/metrics":
            body = generate_latest(self._registry)
            return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})
        return _text_response(404, "this address serves /livez, /readyz, /health and /metrics\n")


def _text_response(status: int, text: str) -> web.Response:
    return web.Response(status=status, text=text)
