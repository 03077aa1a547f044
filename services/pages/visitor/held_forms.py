"""Preserve a submitted form while its user signs in again.

This is needed when the session has expired, the action requires a recent sign-in, or someone else has signed in from
another tab. The response is the sign-in page, whose hidden `held` field contains the form, encrypted and without
passwords. The server stores nothing, and the next user of the browser cannot read it.

After sign-in, the browser posts `held` to the original page, which restores the input if the same user signed in. A
held form is never processed automatically: the user must review and resubmit it.
"""

from __future__ import annotations

import zlib
from typing import Final

import msgspec
from cryptography.fernet import InvalidToken

from services.pages.visitor.cookie import cipher
from services.pages.visitor.visit import Visit

_TTL_S: Final = 7 * 24 * 3600  # the page may be left open over a long weekend
_PURPOSE: Final = b"held form"  # domain separation from cookies, which use the same key


def seal_form(visit: Visit, *, for_guest: bool = False) -> str:
    """Encrypt the submitted form for the `held` field. With `for_guest`, it is restored without a sign-in."""
    fields = {name: value for name, value in visit.form.items() if not visit.is_secret(name) and name != "form_token"}
    if for_guest:
        fields["author"] = f"{visit.memory.browser}:0"
    packed = zlib.compress(msgspec.json.encode((visit.request.path, fields)), 1)
    return cipher(visit.site.secret).encrypt(_PURPOSE + packed).decode()


def unseal_form(visit: Visit) -> dict[str, str] | None:
    """Decrypt the `held` field. Return None if it is invalid, expired or meant for another page."""
    try:
        plaintext = cipher(visit.site.secret).decrypt(visit.text("held").encode(errors="replace"), _TTL_S)
    except InvalidToken:
        return None
    if not plaintext.startswith(_PURPOSE):
        return None
    path, fields = msgspec.json.decode(zlib.decompress(plaintext[len(_PURPOSE) :]), type=tuple[str, dict[str, str]])
    return fields if path == visit.request.path else None
