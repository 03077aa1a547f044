"""The shop's own adapter of Stripe, set up for the Stripe of `stripe_server.py`. Each process of the shop loads it."""

from __future__ import annotations

import os

import aiohttp
from msgspec.structs import replace

from services.orders.providers.stripe import STRIPE, StripeProvider

NAME = f"{__name__}:open_stripe"  # for `--provider`


def environment(url: str, api_key: str, webhook_secret: str) -> dict[str, str]:
    """Return the variables that `open_stripe` reads."""
    return {"FAKE_STRIPE": f"{url} {api_key} {webhook_secret}"}


def open_stripe(session: aiohttp.ClientSession) -> StripeProvider:
    """Return the adapter. This Stripe may forget a key at any time, and the adapter declares that."""
    url, api_key, secret = os.environ["FAKE_STRIPE"].split()
    return StripeProvider(session, api_key, [secret], url=url, method=replace(STRIPE, keys_kept_ms=0))
