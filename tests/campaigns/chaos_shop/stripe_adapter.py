"""The shop's real Stripe adapter, configured for the fake in `stripe_server.py`."""

from __future__ import annotations

import os

import aiohttp
from msgspec.structs import replace

from services.orders.providers.stripe import STRIPE, StripeProvider

NAME = f"{__name__}:open_stripe"  # for `--provider`


def environment(url: str, api_key: str, webhook_secret: str) -> dict[str, str]:
    return {"FAKE_STRIPE": f"{url} {api_key} {webhook_secret}"}


def open_stripe(session: aiohttp.ClientSession) -> StripeProvider:
    """Return the adapter, declaring that the fake may forget an idempotency key at any time."""
    url, api_key, secret = os.environ["FAKE_STRIPE"].split()
    return StripeProvider(session, api_key, [secret], url=url, method=replace(STRIPE, keys_kept_ms=0))
