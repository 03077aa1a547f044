"""Runs a service in a single process.

SIGTERM or SIGINT starts a graceful shutdown, and a second signal exits immediately:
1. `/readyz` returns 503, and the socket stops accepting connections.
2. Open connections are drained for up to `SHUTDOWN_GRACE_S` (`runner.py`).
3. The service's components are closed, followed by the store client.

Listening on a non-loopback address requires either a `certificate` or `insecure`.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import ipaddress
import os
import re
import signal
from collections.abc import AsyncIterator, Callable
from functools import lru_cache, partial
from typing import Any, Final, cast

import structlog
import uvloop
from aiohttp import web
from msgspec import Struct

import kvstore
from services.shared.http.client_addresses import PROXIES, Proxies
from services.shared.http.connections import BoundedRunner, raise_descriptor_limit
from services.shared.http.in_flight import STATE
from services.shared.http.limits import Limit
from services.shared.imports import GC_THRESHOLDS, import_object
from services.shared.incidents.certificates import CERTIFICATES
from services.shared.serving.app import METRICS, REQUIRED_STORE, create_monitoring_app
from services.shared.serving.runner import ServiceRunner
from services.shared.store.clocks import monitor_clock_skew
from services.shared.store.connecting import connect_service
from services.shared.telemetry.logs import AccessLog

WORKERS_MAX: Final = 64  # one per core of a very large machine
BACKLOG: Final = 1024  # absorbs the burst of connections after a leader change
# uvloop accepts one connection per descriptor per loop iteration. Iterations take 20 ms or more under load, so a full
# backlog would take 20 s to drain. Duplicating the descriptor reduces that to about a second.
ACCEPTS_PER_ITERATION: Final = 16

log = structlog.get_logger("services")

BuildApp = Callable[[kvstore.Client, AccessLog | None, Limit | None], web.Application]


class CannotServe(Exception):
    """The process cannot start. `code` is stable, and the message explains the fix."""

    def __init__(self, code: str, message: str) -> None:
        super().__init__(f"{message} [{code}]")
        self.code = code


def load_function(name: str) -> Callable[..., Any]:
    """Import a function given as `module:function`. Raises `CannotServe`."""
    try:
        function = import_object(name)
    except (ImportError, AttributeError, ValueError) as error:
        raise CannotServe("no_such_function", f"cannot load {name!r} (expected module:function): {error}") from None
    if not callable(function):
        raise CannotServe("no_such_function", f"{name!r} is not a function (expected module:function)")
    return cast(Callable[..., Any], function)


class ServeOptions(Struct, frozen=True, kw_only=True):
    """Options for a service process.

    - `certificate`, `key`: PEM files for HTTPS. For `shop.pem`, `key` defaults to `shop.key`.
    - `insecure`: allow plain HTTP from other machines.
    - `shared_port`: this process is one of several supervised workers.
    - `metrics_port`: the monitoring port, if any.
    """

    endpoints: str | None
    host: str
    port: int
    certificate: str = ""
    key: str = ""
    insecure: bool = False
    shared_port: bool = False
    access_log: AccessLog | None = None
    limit: Limit | None = None
    trusted_proxies: tuple[str, ...] = ()
    metrics_host: str = "127.0.0.1"
    metrics_port: int | None = None

    def check(self) -> None:
        """Validate the options. Raises `CannotServe`, or ValueError for an invalid proxy network."""
        if self.key and not self.certificate:
            raise CannotServe("startup_failed", "--key requires --certificate")
        check_host(self.host, self.insecure or bool(self.certificate))
        check_host(self.metrics_host, self.insecure or bool(self.certificate))
        if self.metrics_port == self.port:
            raise CannotServe("startup_failed", "metrics must not be public: choose a different --metrics-port")
        Proxies(self.trusted_proxies)


def run_service(service: str, build: BuildApp, serving: ServeOptions) -> None:
    """Run a service until a signal stops it. Raises `CannotServe`, or ValueError for an invalid address."""
    serving.check()
    raise_descriptor_limit()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(service, build, serving))


def tune_gc() -> None:
    """Tune the garbage collector for serving requests. Call after startup."""
    gc.set_threshold(*GC_THRESHOLDS)
    gc.freeze()  # scanning long-lived modules and routes took 40 ms per collection


def check_host(host: str, insecure: bool) -> None:
    if not insecure and not is_loopback(host):
        raise CannotServe(
            "address_not_loopback",
            f"other machines can reach {host}, and their requests would not be encrypted: use 127.0.0.1 behind a TLS "
            "proxy, pass --certificate to the user and order services, or pass --insecure",
        )


def check_service_url(option: str, url: str, insecure: bool) -> None:
    """Validate another service's URL. Requests carry tokens, so remote URLs must use HTTPS. Raises `CannotServe`."""
    parts = re.fullmatch(r"(https?)://(?:\[([^]]+)\]|([^/?#@:\s]+))(?::[0-9]+)?/?", url)
    if parts is None:
        raise CannotServe("startup_failed", f"{option} must look like https://shop.example.com, without a path")
    if parts[1] == "http" and not insecure and not is_loopback(parts[2] or parts[3]):
        advice = "use https, or pass --insecure if the network is private"
        raise CannotServe("address_not_loopback", f"{option} points to another machine without encryption: {advice}")


@lru_cache(16)  # the storefront calls this for every request, and parsing is slow
def is_loopback(host: str) -> bool:
    if host == "localhost":
        return True
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return False


def install_stop_signals() -> asyncio.Event:
    """Return an event that is set by SIGTERM or SIGINT. A second signal exits immediately."""
    stop = asyncio.Event()

    def on_signal() -> None:
        if stop.is_set():
            os._exit(1)
        stop.set()

    for signum in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signum, on_signal)
    return stop


async def _serve(service: str, build: BuildApp, serving: ServeOptions) -> None:
    stop = install_stop_signals()
    if serving.shared_port:
        stop_with_parent(asyncio.get_running_loop(), stop)
    async with connect_service(serving.endpoints, service) as store, monitor_clock_skew(store):
        app = build(store, serving.access_log, serving.limit)
        app[PROXIES] = Proxies(serving.trusted_proxies)
        tune_gc()
        try:
            async with contextlib.AsyncExitStack() as stack:
                listen = partial(listening, serving=serving)
                if serving.metrics_port is not None:
                    runner = ServiceRunner(create_monitoring_app(app[REQUIRED_STORE], app[STATE], app[METRICS]))
                    await stack.enter_async_context(listen(runner, serving.metrics_host, serving.metrics_port))
                await stack.enter_async_context(listen(ServiceRunner(app), serving.host, serving.port))
                await stop.wait()
                log.info("stopping", in_flight=app[STATE].in_flight, streams=app[STATE].streams)
                app[STATE].stopping = True
        finally:
            if serving.access_log is not None:
                serving.access_log.flush()
    log.info("stopped")


@contextlib.asynccontextmanager
async def listening(
    runner: BoundedRunner, host: str, port: int, *, serving: ServeOptions | None = None
) -> AsyncIterator[None]:
    """Serve an application for the duration of the block, then shut it down gracefully.

    If `serving` has a certificate, use HTTPS, but still accept plain HTTP on loopback. Raises `CannotServe`, or
    `kvstore.StartupError` if the certificate is unusable.
    """
    try:
        await runner.setup()  # inside `try`, so that a partial setup is cleaned up
        scheme = "http"
        shared_port = serving is not None and serving.shared_port
        if serving is not None and serving.certificate:
            scheme = "https"
            accepts_plain = serving.insecure or is_loopback(host)
            tls = runner.bounded_server.enable_tls(serving.certificate, serving.key, accepts_plain=accepts_plain)
            if CERTIFICATES in runner.app:
                runner.app[CERTIFICATES].server = tls
        site = web.TCPSite(runner, host, port, backlog=BACKLOG, reuse_port=shared_port or None)
        try:
            await site.start()
            for sock in cast(asyncio.Server, site._server).sockets:  # aiohttp has no public accessor
                for _ in range(ACCEPTS_PER_ITERATION - 1):
                    await web.SockSite(runner, sock.dup(), backlog=BACKLOG).start()
        except OSError as error:
            raise listen_error(error, host, port) from None
        log.info("listening", url=f"{scheme}://{_bound_address(runner)}", pid=os.getpid())
        yield
    finally:
        await runner.cleanup()


def stop_with_parent(loop: asyncio.AbstractEventLoop, stop: asyncio.Event) -> None:
    """Set `stop` when the parent exits or is killed, which closes our stdin pipe."""

    def on_readable() -> None:
        if not os.read(0, 1024):
            loop.remove_reader(0)
            stop.set()

    loop.add_reader(0, on_readable)


def listen_error(error: OSError, host: str, port: int) -> CannotServe:
    if error.errno == errno.EADDRINUSE:
        return CannotServe("address_in_use", f"{host}:{port} is in use: stop the other process or choose another port")
    return CannotServe("startup_failed", f"cannot listen on {host}:{port}: {error.strerror or error}")


def _bound_address(runner: web.AppRunner) -> str:
    host, port = runner.addresses[0][:2]
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
