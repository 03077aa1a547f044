"""Loads the payment providers of a process: those that come with the shop, and functions named `module:function`.

Such a function takes an `aiohttp.ClientSession` and returns a `Provider` (`provider.py`). It reads the API keys from
the place where the deployment keeps secrets.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import aiohttp

from services.orders.providers.provider import Provider
from services.shared.serving.serve import CannotServe, load_function

OpenProvider = Callable[[aiohttp.ClientSession], Provider]

# The providers that come with the shop. A module is imported only if the shop uses it.
_ADAPTERS: Final = "services.orders.providers"
BUILT_IN: Final[dict[str, str]] = {
    "bank_transfer": "offline:open_bank_transfer",
    "cash_on_delivery": "offline:open_cash_on_delivery",
    "store_credit": "credit:open_store_credit",
    "stripe": "stripe:open_stripe",
}


def default_providers() -> tuple[str, ...]:
    """Return the providers of a shop that names none: bank transfer, as soon as the shop has a bank account."""
    return ("bank_transfer",) if os.environ.get("BANK_TRANSFER_INSTRUCTIONS") else ()


def load_providers(names: Sequence[str]) -> tuple[OpenProvider, ...]:
    """Return the functions that open the providers. Raises `CannotServe`."""
    return tuple(map(_load, names))


def _load(name: str) -> OpenProvider:
    if name not in BUILT_IN and ":" not in name:
        known = ", ".join(BUILT_IN)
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
