"""Keeps what a customer has entered at the checkout while they edit the cart or sign in.

The entries are encrypted, and stored in a cookie that ends with the browser session. Ordering or signing out deletes
it. A guest's entries survive signing in, but a user's are never shown to anyone else.
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec
from cryptography.fernet import InvalidToken

from services.pages.presentation.wording import BILLING, N_
from services.pages.visitor.cookie import SIDE_COOKIE_BYTES, cipher
from services.pages.visitor.visit import ADDRESS_FIELDS, Visit

_TTL_S: Final = 24 * 3600  # some browsers never end their session
_PURPOSE: Final = b"checkout entries"  # domain separation from the main cookie, which uses the same key
_FIELDS: Final = (
    *(prefix + name for prefix in ("", BILLING) for name in (*ADDRESS_FIELDS, "no_house_number")),
    *("email", "address", "save", "note", "has_billing", "shipping_method", "way", "coupon"),
)
_VALUE_CHARS_MAX: Final = 4000  # no valid entry is this long, and compressing a longer one would be costly


def keep_entries(visit: Visit) -> None:
    """Store the submitted checkout form. If it does not fit in a cookie, its longest entries are left out."""
    entries = {name: visit.form[name] for name in _FIELDS if 0 < len(visit.form.get(name, "")) <= _VALUE_CHARS_MAX}
    if visit.user is None:
        entries["save"] = "on"  # the default, once they have signed in
    if visit.text("coupon").upper() in (visit.text("quoted_coupon"), visit.memory.coupon):
        entries.pop("coupon", None)  # it has been applied, and may be removed in the cart
    while len(sealed := _seal(visit, entries)) > SIDE_COOKIE_BYTES:
        del entries[max(entries, key=lambda name: len(entries[name].encode()))]
        if visit.text("leave"):
            visit.warn(N_("Some of your checkout details were too long to keep. Please check them when you return."))
    visit.memory.checkout_entries = sealed


def kept_entries(visit: Visit) -> dict[str, str]:
    """Return the stored form fields, or none if they have expired or belong to another user."""
    try:
        plaintext = cipher(visit.site.secret).decrypt(visit.memory.checkout_entries.encode(errors="replace"), _TTL_S)
    except InvalidToken:
        return {}
    if not plaintext.startswith(_PURPOSE):
        return {}
    packed = zlib.decompress(plaintext.removeprefix(_PURPOSE))
    author, entries = msgspec.json.decode(packed, type=tuple[str, dict[str, str]])
    return entries if author in (visit.author, f"{visit.memory.browser}:0") else {}


def _seal(visit: Visit, entries: dict[str, str]) -> str:
    packed = zlib.compress(msgspec.json.encode((visit.author, entries)))
    return cipher(visit.site.secret).encrypt(_PURPOSE + packed).decode()
