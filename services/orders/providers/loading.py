"""Loads the payment providers of a process: those that come with the shop, and functions named `module:function`.

Such a function takes an `aiohttp.ClientSession` and returns a `Provider` (`provider.py`). It reads the API keys from
the place where the deployment keeps secrets.

The shop and the sandbox share two secrets: SANDBOX_PSP_API_KEY and SANDBOX_PSP_WEBHOOK_SECRETS, which may be several
with spaces in between. `services/shared/private_files.py` says where they come from.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

import aiohttp

from demo.sandbox.adapter import CARD, PAGE, QR_CODE, SandboxProvider
from services.orders.providers.provider import Method, Provider
from services.shared.events.signatures import configured_secrets
from services.shared.local_shop import SANDBOX_URL
from services.shared.private_files import renewed_secret
from services.shared.serving.serve import CannotServe, load_function

OpenProvider = Callable[[aiohttp.ClientSession], Provider]

# The providers that come with the shop, besides the sandbox. A module is imported only if the shop uses it.
_ADAPTERS: Final = "services.orders.providers"
BUILT_IN: Final[dict[str, str]] = {
    "bank_transfer": "by_hand:open_bank_transfer",
    "cash_on_delivery": "by_hand:open_cash_on_delivery",
    "store_credit": "credit:open_store_credit",
    "stripe": "stripe:open_stripe",
}
SANDBOX_METHODS: Final = {method.name: method for method in (CARD, PAGE, QR_CODE)}


class SandboxSecrets(NamedTuple):
    """Each function returns what the secret is now."""

    api_key: Callable[[], str]
    webhook_secrets: Callable[[], list[str]]


def sandbox_secrets() -> SandboxSecrets:
    """Return the secrets that the shop and the sandbox share. Raises `kvstore.StartupError`."""
    return SandboxSecrets(renewed_secret("SANDBOX_PSP_API_KEY", str), configured_secrets("SANDBOX_PSP_WEBHOOK_SECRETS"))


def open_sandbox(session: aiohttp.ClientSession, url: str = SANDBOX_URL, method: Method = CARD) -> SandboxProvider:
    """Return the adapter of the sandbox at `url`. Raises `kvstore.StartupError`."""
    return SandboxProvider(session, url, *sandbox_secrets(), method=method)


def load_providers(names: Sequence[str], sandbox_url: str) -> tuple[OpenProvider, ...]:
    """Return the functions that open the providers. Without names, return the sandbox's. Raises `CannotServe`."""
    return tuple(_load(name, sandbox_url) for name in names or (CARD.name,))


def _load(name: str, sandbox_url: str) -> OpenProvider:
    if name in SANDBOX_METHODS:
        return partial(open_sandbox, url=sandbox_url, method=SANDBOX_METHODS[name])
    if name not in BUILT_IN and ":" not in name:
        known = ", ".join([*SANDBOX_METHODS, *BUILT_IN])
        raise CannotServe("unknown_provider", f"There is no provider {name}: name one of {known}, or module:function")
    opened: OpenProvider = load_function(f"{_ADAPTERS}.{BUILT_IN[name]}" if name in BUILT_IN else name)
    return opened


def by_name(providers: Iterable[Provider]) -> dict[str, Provider]:
    """Return the providers by their names, in the same order. Raises `CannotServe` if two have the same name."""
    found: dict[str, Provider] = {}
    for provider in providers:
        if provider.method.name in found:
            raise CannotServe("provider_twice", f"Two providers have the name {provider.method.name}: name each once")
        found[provider.method.name] = provider
    return found
