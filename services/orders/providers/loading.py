"""Loads payment providers, either built-in ones by name or custom factories given as `module:function`.

A factory takes an `aiohttp.ClientSession` and returns a `Provider` (`provider.py`). It is responsible for reading its
own API keys.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import aiohttp

from services.orders.providers.provider import Provider
from services.shared.serving.serve import CannotServe, load_function

ProviderFactory = Callable[[aiohttp.ClientSession], Provider]

# Built-in providers are imported only when used.
_ADAPTER_PACKAGE: Final = "services.orders.providers"
BUILT_IN: Final[dict[str, str]] = {
    "bank_transfer": "offline:open_bank_transfer",
    "cash_on_delivery": "offline:open_cash_on_delivery",
    "store_credit": "credit:open_store_credit",
    "stripe": "stripe:open_stripe",
}


def default_providers() -> tuple[str, ...]:
    return ("bank_transfer",) if os.environ.get("BANK_TRANSFER_INSTRUCTIONS") else ()


def load_providers(names: Sequence[str]) -> tuple[ProviderFactory, ...]:
    """Return the factories for the named providers. Raises `CannotServe`."""
    return tuple(map(_load, names))


def _load(name: str) -> ProviderFactory:
    if name not in BUILT_IN and ":" not in name:
        choices = ", ".join(BUILT_IN)
        raise CannotServe("unknown_provider", f"Unknown provider {name}: use one of {choices}, or module:function")
    factory: ProviderFactory = load_function(f"{_ADAPTER_PACKAGE}.{BUILT_IN[name]}" if name in BUILT_IN else name)
    return factory


def by_name(providers: Iterable[Provider]) -> dict[str, Provider]:
    index: dict[str, Provider] = {}
    for provider in providers:
        if provider.method.name in index:
            raise CannotServe("provider_twice", f"Provider {provider.method.name} is configured more than once")
        index[provider.method.name] = provider
    return index
