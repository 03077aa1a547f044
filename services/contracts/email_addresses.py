"""Email addresses: which texts are valid, and how different spellings of one address are matched.

`checked_email` checks the address of a customer. It returns a bare address, without a display name, comments or
quotes. This address is stored, shown, and used for emails. So an email cannot reach another mailbox than the one that
was checked.

`normalise_email` returns one canonical form for all spellings of an address. That form is unique among accounts, and
attempts to sign in are counted by it. It accepts any text, because people type anything to sign in.

`users/email_index.py` finds an account by its email.
"""

from __future__ import annotations

import unicodedata
from typing import Final

from email_validator import SPECIAL_USE_DOMAIN_NAMES, EmailNotValidError, ValidatedEmail, validate_email

from services.shared.problems import field_problem

EMAIL_BYTES_MAX: Final = 254  # the longest path of RFC 5321, without its angle brackets

# For the API document. The format alone allows `=?` and reserved domains, which `checked_email` refuses.
EMAIL_SCHEMA: Final = {"format": "email", "not": {"pattern": r"=\?|[@.]([Aa][Rr][Pp][Aa]|invalid|localhost|onion)$"}}

# The large providers at which `a.da@` and `ada@` are the same person. At most others they are two.
_IGNORE_DOTS: Final = frozenset({"gmail.com", "pm.me", "proton.me", "protonmail.com"})

# Some companies use `.local` in their own network. The library's
# documentation says to change this list.
SPECIAL_USE_DOMAIN_NAMES.remove("local")


def checked_email(email: str, pointer: str = "/email") -> str:
    """Return the address as it is stored. `pointer` is the JSON pointer to it in the body. Raises `Problem`
    `invalid_body`."""
    try:
        return _as_typed(_validated(email))
    except EmailNotValidError as error:
        raise field_problem(pointer, "invalid_value", f"This is not an email address. {error}") from None


def email_or_none(email: str) -> str | None:
    """Return the address as it is stored, or None if it is not valid."""
    try:
        return _as_typed(_validated(email))
    except EmailNotValidError:
        return None


def normalise_email(email: str) -> str:
    """Return the name that all spellings of this address share."""
    return unicodedata.normalize("NFKC", email.strip()).casefold()


def mailbox_of(email: str) -> str:
    """Return the name under which emails to an address are counted. `ada+a@gmail.com` and `A.da@gmail.com` reach the
    same person, so they have the same name."""
    return inbox_of(normalise_email(email))


def inbox_of(email: str) -> str:
    """Return the plainest address that reaches the same person as this stored one: in lower case, without the part
    from + to @, and without dots that the provider ignores. Unlike `mailbox_of`, it is safe to send a secret there."""
    local, _, domain = email.lower().rpartition("@")
    local = local.partition("+")[0] or local
    domain = "gmail.com" if domain == "googlemail.com" else domain
    return f"{local.replace('.', '') if domain in _IGNORE_DOTS else local}@{domain}"


def index_name(email: str) -> str:
    """Return the name that an account with this address has in the index. A domain in another script has the same name
    as the form that browsers send for it: `xn--…`."""
    try:
        return normalise_email(_validated(email).normalized)
    except EmailNotValidError:
        return normalise_email(email)


def _as_typed(valid: ValidatedEmail) -> str:
    """Keep the upper and lower case that the owner typed. Mail servers ignore it."""
    is_same = valid.original.casefold() == valid.normalized.casefold()
    return valid.original if is_same else valid.normalized


def _validated(email: str) -> ValidatedEmail:
    """Parse the address, without asking a name server. Domains in `.test` are allowed, for trying the shop out."""
    # Japanese keyboards type ＠ and full-width letters.
    text = unicodedata.normalize("NFKC", email.strip())
    # Email libraries decode `=?utf-8?q?ada?=` to `ada` (RFC 2047). So the email would reach another mailbox.
    if "=?" in text:
        raise EmailNotValidError("An email address cannot contain =?.")
    return validate_email(text, check_deliverability=False, strict=True, test_environment=True)
