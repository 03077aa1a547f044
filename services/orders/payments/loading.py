"""Loads the payment provider of a process: the sandbox, or a function that the deployment names as `module:function`.

The function takes an `aiohttp.ClientSession` and returns a `Provider` (`provider.py`). It reads the API keys from the
place where the deployment keeps secrets.

The shop and the sandbox share two secrets: SANDBOX_PSP_API_KEY and SANDBOX_PSP_WEBHOOK_SECRETS, which may be several
with spaces in between. `services/shared/private_files.py` says where they come from.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import aiohttp

from services.orders.payments.provider import Provider
from services.orders.payments.sandbox import SandboxProvider
from services.shared.events.signatures import configured_secrets
from services.shared.local_shop import SANDBOX_URL
from services.shared.private_files import renewed_secret
from services.shared.web.serve import load_function

OpenProvider = Callable[[aiohttp.ClientSession], Provider]


class SandboxSecrets(NamedTuple):
    """Each function returns what the secret is now."""

    api_key: Callable[[], str]
    webhook_secrets: Callable[[], list[str]]


def sandbox_secrets() -> SandboxSecrets:
    """Return the secrets that the shop and the sandbox share. Raises `kvstore.StartupError`."""
    return SandboxSecrets(renewed_secret("SANDBOX_PSP_API_KEY", str), configured_secrets("SANDBOX_PSP_WEBHOOK_SECRETS"))


def open_sandbox(session: aiohttp.ClientSession, url: str = SANDBOX_URL) -> SandboxProvider:
    """Return the adapter of the sandbox at `url`. Raises `kvstore.StartupError`."""
    return SandboxProvider(session, url, *sandbox_secrets())


def load_provider(name: str | None, sandbox_url: str) -> OpenProvider:
    """Return the function that opens the provider: the one named `module:function`, or without a name the sandbox's.
    Raises `CannotServe`."""
    return load_function(name) if name else partial(open_sandbox, url=sandbox_url)
