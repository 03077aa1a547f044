"""What the user can do after each error."""

from __future__ import annotations

from kvstore.client.transport.url import URL_VARIABLES
from kvstore.protocol.errors import InternalError, KvError, OutcomeUnknown, Unavailable

# Errors whose code is not listed here get the advice for their class.
_ADVICE_BY_CODE = {
    "storage_failed": "",  # its message already includes advice
    "lock_held": "The command did not run. Try again later, or wait longer with --wait SECONDS. Without --wait, it "
    "waits until the lock is free.",
    "lock_lost": "If the command had started, it was terminated. Check what it did before running it again.",
    "transfer_failed": "Nothing changed. Check the nodes with `kvstore status`, then try again or choose another node.",
    "unauthenticated": f"Nothing changed. Check the access key in {URL_VARIABLES[0]}: see `kvstore access --help`.",
    "access_denied": "Nothing changed. An admin can grant access with `kvstore access change`. It replaces all of "
    "the key's permissions, so list the existing ones too.",
    "upgrade_pending": "Nothing changed. `kvstore status` shows unreachable members and, with --output json, each "
    "member's version.",
    "not_unique": "Change the value, or the other record. `kvstore index list` shows the fields of each index.",
    "record_mismatch": "`kvstore index list` shows the fields that the records of each indexed collection need.",
}
_ADVICE_BY_CLASS = {
    Unavailable: f"Nothing changed. Check that the nodes are running and listed in {URL_VARIABLES[0]} or --endpoints, "
    "or pass --dev DIR for a local cluster. `kvstore status` shows which ones respond. Then try again, or increase "
    "--timeout.",
    OutcomeUnknown: "The change may have taken effect. Check before you retry.",
    InternalError: "This is a bug in kvstore. Please report it, and include the node logs.",
}


def advice_for(error: KvError) -> str:
    """Return the text to print after the error's message, or "" if there is none."""
    return _ADVICE_BY_CODE.get(error.code, _ADVICE_BY_CLASS.get(type(error), ""))
