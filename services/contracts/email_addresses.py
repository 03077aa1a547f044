"""Validation and normalisation of email addresses.

`clean_email` validates a customer's address, and returns it without a display name, comments or quotes. That exact form
is stored, displayed and sent to, so mail cannot reach a different mailbox from the one that was validated.

`normalise_email` maps all spellings of an address to one canonical form, which is unique among accounts and is the key
for throttling sign-in attempts. It accepts any string, because sign-in input is arbitrary.

See `users/email_index.py` for looking up accounts by address.
"""

from __future__ import annotations

import unicodedata
from typing import Final

from email_validator import SPECIAL_USE_DOMAIN_NAMES, EmailNotValidError, ValidatedEmail, validate_email

from services.shared.problems import field_problem

EMAIL_BYTES_MAX: Final = 254  # RFC 5321's maximum path length, excluding the angle brackets

# For the OpenAPI schema. The `email` format alone allows `=?` and reserved domains, which `clean_email` rejects.
EMAIL_SCHEMA: Final = {"format": "email", "not": {"pattern": r"=\?|[@.]([Aa][Rr][Pp][Aa]|invalid|localhost|onion)$"}}

# Major providers that treat `a.da@` and `ada@` as the same mailbox. Most others do not.
_DOT_INSENSITIVE_DOMAINS: Final = frozenset({"gmail.com", "pm.me", "proton.me", "protonmail.com"})

# Some companies use `.local` internally. Modifying this list is the library's documented way to allow it.
SPECIAL_USE_DOMAIN_NAMES.remove("local")


def clean_email(email: str, pointer: str = "/email") -> str:
    """Validate an address, and return the form to store. Raises `Problem` (`invalid_body`) for the field `pointer`."""
    try:
        return _preserve_case(_parse(email))
    except EmailNotValidError as error:
        raise field_problem(pointer, "invalid_value", f"This is not an email address. {error}") from None


def email_or_none(email: str) -> str | None:
    """Like `clean_email`, but return None if the address is invalid."""
    try:
        return _preserve_case(_parse(email))
    except EmailNotValidError:
        return None


def normalise_email(email: str) -> str:
    """Return the canonical form shared by all spellings of an address."""
    return unicodedata.normalize("NFKC", email.strip()).casefold()


def mailbox_key(email: str) -> str:
    """Return the key for counting emails to an address. `ada+a@gmail.com` and `A.da@gmail.com` share a key."""
    return base_address(normalise_email(email))


def base_address(email: str) -> str:
    """Return a stored address in lower case, without its +tag or any dots that the provider ignores.

    Unlike a `mailbox_key`, the result always reaches the same person, so secrets can safely be sent to it.
    """
    local, _, domain = email.lower().rpartition("@")
    local = local.partition("+")[0] or local
    domain = "gmail.com" if domain == "googlemail.com" else domain
    return f"{local.replace('.', '') if domain in _DOT_INSENSITIVE_DOMAINS else local}@{domain}"


def index_name(email: str) -> str:
    """Return an address's name in the email index. The Unicode and Punycode forms of a domain give the same name."""
    try:
        return normalise_email(_parse(email).normalized)
    except EmailNotValidError:
        return normalise_email(email)


def _preserve_case(parsed: ValidatedEmail) -> str:
    """Keep the user's capitalisation, which mail servers ignore."""
    is_same = parsed.original.casefold() == parsed.normalized.casefold()
    return parsed.original if is_same else parsed.normalized


def _parse(email: str) -> ValidatedEmail:
    """Parse an address without DNS lookups. `.test` domains are allowed, for trying out the shop."""
    # Japanese keyboards produce ＠ and full-width letters.
    text = unicodedata.normalize("NFKC", email.strip())
    # Email libraries decode `=?utf-8?q?ada?=` to `ada` (RFC 2047), which would redirect the mail to another mailbox.
    if "=?" in text:
        raise EmailNotValidError("An email address cannot contain =?.")
    return validate_email(text, check_deliverability=False, strict=True, test_environment=True)
