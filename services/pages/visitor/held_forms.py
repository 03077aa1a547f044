"""Keeps what was typed into a form whose author has to sign in again.

The session may have expired, the action may need a recent sign-in, or somebody else may have signed in in another tab.
Then the response to the form is the page to sign in. Its hidden field `held` has the form, encrypted, and without
passwords. So the server keeps nothing, and the next person at this browser cannot read it.

After the sign-in, the browser sends `held` to the form's own page. If its author is signed in, the page comes with all
that was typed. A held form is never carried out: its author checks it, and sends it again.
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec
from cryptography.fernet import InvalidToken

from services.pages.visitor.cookie import cipher
from services.pages.visitor.visit import Visit

_KEPT_S: Final = 7 * 24 * 3600  # somebody may leave the page open over a long weekend
_PURPOSE: Final = b"held form"  # so that a cookie cannot stand for a form, nor a form for a cookie


def hold(visit: Visit) -> str:
    """Return the visitor's form as the value of the field `held`."""
    fields = {name: value for name, value in visit.form.items() if not visit.is_secret(name) and name != "form_token"}
    packed = zlib.compress(msgspec.json.encode((visit.request.path, fields)), 1)
    return cipher(visit.site.secret).encrypt(_PURPOSE + packed).decode()


def held_form(visit: Visit) -> dict[str, str] | None:
    """Return the form in the field `held`. Returns None if there is none for this page, or if it is too old."""
    try:
        plain = cipher(visit.site.secret).decrypt(visit.text("held").encode(errors="replace"), _KEPT_S)
    except InvalidToken:
        return None
    if not plain.startswith(_PURPOSE):
        return None
    path, fields = msgspec.json.decode(zlib.decompress(plain[len(_PURPOSE) :]), type=tuple[str, dict[str, str]])
    return fields if path == visit.request.path else None
