"""Completes a `Refused` error from its request and from the facts that the node sent."""

from __future__ import annotations

from kvstore.client.denials import accesses, explain_denial
from kvstore.protocol.errors import NotUnique, Refused
from kvstore.protocol.indexes import DEPTH_MAX, ENTRY_BYTES_MAX, describe_kind
from kvstore.protocol.keys import show_key
from kvstore.protocol.limits import PAST_RANGES_MAX, WRITTEN_KEYS_PER_RECORD
from kvstore.protocol.model import SCANNED_MAX, Add, Append, Delete, Put, Range, Txn

# Error codes that concern a single key, and the operations that can cause them.
_CAUSES: dict[str, tuple[type, ...]] = {
    **dict.fromkeys(("out_of_range", "not_a_number", "overflow"), (Add,)),
    **dict.fromkeys(("lease_not_found", "lease_full", "record_exists"), (Put, Append)),
    "duplicate_key": (Put, Add, Delete),
    **dict.fromkeys(("revision_compacted", "revision_in_future"), (Range,)),
    **dict.fromkeys(("access_denied", "quota_exceeded"), (Put, Append, Add, Range, Delete)),
}
_MISMATCH = "the record {key} does not fit the index '{name}': "
# By `ErrorFacts.reason`. Any other error keeps the node's message.
_MESSAGES = {
    "written_twice": "{key} is written twice in one transaction",
    "written_and_deleted": "{key} is written and also deleted in one transaction",
    "appended_and_written": "{key} is appended, and then written or deleted in one transaction",
    "append_blocked": "an append cannot create {key}, which exists: delete it, and write only appends to this prefix",
    "not_unique": "the record {key} would have the same value in the unique index '{name}' as {other}",
    "not_json": f"the record {{key}} is indexed, so it must be a JSON object, nested at most {DEPTH_MAX} deep",
    "field_missing": _MISMATCH + "it lacks the field {field.name!r}, which has no fixed default",
    "field_invalid": _MISMATCH + "its field {field.name!r} must be {kind}",
    "entry_too_large": _MISMATCH + f"its entry would exceed {ENTRY_BYTES_MAX} bytes, so index a hash of the field",
}


def explain_refusal(request: object, error: Refused) -> None:
    """Set the attributes and the message of the error that `request` was rejected with."""
    error.key = find_rejected_key(request, error)
    explain_denial(request, error)
    _explain_limit(request, error)
    facts = error._facts
    if facts is None or facts.reason not in _MESSAGES:
        return
    error.key = error.key or facts.key
    if isinstance(error, NotUnique):
        error.index = facts.name
        error.other_key = facts.other_key
    other = "another record" if facts.other_key is None else f"the record {show_key(facts.other_key)}"
    kind = facts.field and describe_kind(facts.field)
    template = _MESSAGES[facts.reason]
    error._reword(template.format(key=show_key(facts.key), name=facts.name, other=other, field=facts.field, kind=kind))


def find_rejected_key(request: object, error: Refused) -> bytes | None:
    """Return the key, prefix or range start of the rejected operation.

    Returns None if the error does not concern a key, or if the key is ambiguous between a transaction's two branches.
    """
    candidates = _find_rejected(request, error)
    causes = _CAUSES.get(error.code, ())
    keys = {next(accesses(operation)).start for operation in candidates if isinstance(operation, causes)}
    return keys.pop() if len(keys) == 1 else None


def _explain_limit(request: object, error: Refused) -> None:
    """Add to `error` what else counts towards the limit that a transaction's operation exceeded."""
    kinds = set(map(type, _find_rejected(request, error)))
    if error.code == "result_too_large" and Append in kinds:
        error._add_advice("the result includes every appended key, so split the transaction or shorten the prefix")
    elif error.code == "range_too_large" and kinds & {Range, Delete} and any(error.operation):
        error._add_advice(
            f"each range also counts as one scanned record for every {WRITTEN_KEYS_PER_RECORD} keys that the "
            f"transaction has already written or deleted, or as {SCANNED_MAX // PAST_RANGES_MAX} if it reads an "
            "earlier revision, so split the transaction or put its ranges before its writes"
        )


def _find_rejected(request: object, error: Refused) -> list[object]:
    """Return the operations at the error's path, in either branch of each transaction."""
    candidates = [request]
    for index in error.operation:
        branches = [branch for txn in candidates if isinstance(txn, Txn) for branch in (txn.success, txn.failure)]
        candidates = [branch[index] for branch in branches if 0 <= index < len(branch)]
    return candidates
