"""kvstore: a replicated, transactional key-value store.

    async with kvstore.connect("127.0.0.1:7421,127.0.0.1:7422") as kv:
        await kv.put(("user", 1), "Ada")
        await kv.txn(success=[kvstore.Add(("stock", 42), -1, min=0), kvstore.Put(("order", 1001), "one")])

- `connect` returns a cluster client. `open_embedded` runs a store inside this process. Both provide the asyncio
  methods of `Client`.
- `kv.collection("orders", Order)` stores objects, such as dataclasses or Pydantic models, instead of text and bytes.
- Without asyncio, write `with` instead of `async with`. `kv` is then a `SyncClient`, whose methods block.
- To keep a blocking client in a module, as Flask and Django programs do, use `connect_sync` or `open_embedded_sync`.

The names that this module exports are the stable API. Submodules, including `kvstore.unstable`, may change in any
release.
"""

from __future__ import annotations

from importlib.machinery import PathFinder
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider

    from kvstore.api import *  # noqa: F403
    from kvstore.api import Client, SyncClient
else:
    # The first use of a name loads `api.py`, so that commands such as `kvstore --help` start without the client. Type
    # checkers must not see `__getattr__`, or they would accept any name.

    def __getattr__(name):
        # A submodule does not need the API, but `from kvstore import work` looks here before it imports one.
        if PathFinder.find_spec(name, __path__) is None:  # noqa: F405
            _load_api()
        if name not in globals():
            raise AttributeError(f"module 'kvstore' has no attribute {name!r}")
        return globals()[name]

    def __dir__():
        _load_api()
        return list(globals())


__version__ = "4.0.0"


def _load_api() -> None:
    from kvstore import api

    for name in api.__all__:
        globals().setdefault(name, getattr(api, name))
    globals()["__all__"] = sorted([*api.__all__, "instrument"])


def instrument(kv: Client | SyncClient, tracer_provider: TracerProvider | None = None) -> None:
    """Record an OpenTelemetry span for each read, write and job of `kv`, and carry the current trace into new jobs.

        kvstore.instrument(kv)

    `tracer_provider` defaults to the global provider. A second call only replaces the provider. Spans contain no keys,
    values or error messages. Raises `ModuleNotFoundError` unless the `otel` extra is installed.

    - A read or write, including its retries, is a span such as `Put`, `Range` or `Txn`, with the attributes
      `db.system.name` and `db.operation.name`. Watches and a worker's own polling create no spans.
    - An attempt at a job is a span such as `process _queue/emails/`, with `messaging.system`,
      `messaging.destination.name` and `messaging.operation.*`.
    - A failed span has the error's code in `error.type`. A job that is cancelled, replaced or taken over by another
      worker while it runs is not marked as failed.
    - A job that reschedules itself stays in one trace indefinitely, unless you add it inside a new root span.

    Tracing stays in effect after a fork. Workers that are not instrumented run traced jobs as usual.
    """
    try:
        from kvstore.client.spans import Spans
    except ModuleNotFoundError as error:
        from kvstore.system.installed import install_command

        message = f"kvstore.instrument requires OpenTelemetry. Run: {install_command('otel')}"
        raise ModuleNotFoundError(message, name=error.name) from error
    kv._tracing.spans = spans = Spans(tracer_provider, __version__)
    kv.around_request = spans.request
