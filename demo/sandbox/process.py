"""Runs the sandbox as a process.

Only one process can use a data directory. The process can safely be killed at any time, because every acknowledged
change is on disk. A second signal skips graceful shutdown.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any, Final

import aiohttp
import msgspec
import structlog
import uvloop
from aiohttp import web
from msgspec import Struct

from demo.sandbox.acquirer import Acquirer
from demo.sandbox.adapter import sandbox_secrets
from demo.sandbox.app import create_app
from demo.sandbox.books import Books
from demo.sandbox.failures import Failures, Settings
from demo.sandbox.journal import JournalDamaged
from demo.sandbox.webhooks import CONCURRENCY_MAX, Webhooks
from services.shared.emails.rendering import SHOP_URL
from services.shared.http.connections import BoundedRunner, create_connector, raise_descriptor_limit
from services.shared.private_files import Reloadable
from services.shared.serving.serve import CannotServe, check_host, install_stop_signals, listening, tune_gc
from services.shared.telemetry import tracing
from services.shared.telemetry.logs import configure_logs

SHUTDOWN_TIMEOUT_S: Final = 2.0  # for in-flight requests at shutdown; deliberately held connections close immediately

log = structlog.get_logger("sandbox_psp")


class Options(Struct, frozen=True, kw_only=True):
    """Sandbox options.

    An empty `webhook_url` disables webhooks. Each webhook is signed with all of the `webhook_secrets`.
    """

    data_dir: Path
    host: str = "127.0.0.1"
    port: int = 0
    insecure: bool = False
    api_key: Reloadable[str]
    webhook_url: str = ""
    webhook_secrets: Reloadable[Sequence[str]]
    public_url: str = ""
    shop_url: str = SHOP_URL
    settings: Settings = Settings()


def run_command(*, seed: int, rates: tuple[str, ...], **options: Any) -> None:
    configure_logs("sandbox-psp")
    shop_url = os.environ.get("SHOP_URL") or SHOP_URL
    run(Options(**sandbox_secrets()._asdict(), settings=parse_settings(seed, rates), shop_url=shop_url, **options))


def parse_settings(seed: int, rates: tuple[str, ...]) -> Settings:
    """Build settings from rates such as `slow=0.1`. Raises ValueError."""
    pairs = [rate.partition("=") for rate in rates]
    return msgspec.convert({"seed": seed, "rates": {kind: rate for kind, _, rate in pairs}}, Settings, strict=False)


def run(options: Options) -> None:
    """Run the sandbox until it receives a signal. Raises `CannotServe`."""
    check_host(options.host, options.insecure)
    raise_descriptor_limit()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_serve(options))


@contextlib.asynccontextmanager
async def sandbox(options: Options) -> AsyncIterator[web.Application]:
    try:
        books = Books(options.data_dir)
    except JournalDamaged as error:
        raise CannotServe("journal_unusable", str(error)) from None
    except OSError as error:
        raise CannotServe("startup_failed", f"cannot use {options.data_dir}: {error.strerror or error}") from None
    failures = Failures(options.settings)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(books.close)
        webhooks = None
        if options.webhook_url:
            session = await stack.enter_async_context(
                aiohttp.ClientSession(
                    connector=create_connector(CONCURRENCY_MAX),
                    cookie_jar=aiohttp.DummyCookieJar(),
                    middlewares=tracing.client_middlewares(),
                )
            )
            webhooks = Webhooks(books, failures, session, options.webhook_url, options.webhook_secrets)
            stack.push_async_callback(webhooks.close)
        acquirer = Acquirer(books, failures, webhooks)
        stack.callback(acquirer.close)
        acquirer.start()
        yield create_app(books, failures, acquirer, webhooks, options.api_key, options.public_url, options.shop_url)


async def _serve(options: Options) -> None:
    stop = install_stop_signals()
    async with sandbox(options) as app:
        tune_gc()
        # Cancel handlers when the client disconnects, to free held connections.
        runner = BoundedRunner(
            app, access_log=None, handle_signals=False, handler_cancellation=True, shutdown_timeout=SHUTDOWN_TIMEOUT_S
        )
        async with listening(runner, options.host, options.port):
            await stop.wait()
    log.info("stopped")
