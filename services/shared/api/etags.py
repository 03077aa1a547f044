"""ETags and conditional requests.

An ETag is a record's revision, such as "17". A response built from several records joins their revisions, as in
"17-0-21", where 0 stands for a missing record.

A write with `If-Match` must check the revision twice, here and in its transaction, because the record could change in
between. Unsupported preconditions are rejected (`reject_conditions`), never ignored.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from aiohttp import hdrs, web

from services.shared.problems import Problem

# `*` or a list of ETags. Tags that we never issued are valid, but match nothing.
IF_MATCH_PATTERN: Final = r'^(\*|(W/)?"[!#-~]*"([ \t]*,[ \t]*(W/)?"[!#-~]*")*)$'
_IF_MATCH: Final = re.compile(IF_MATCH_PATTERN.replace("$", r"\Z"))
_TAG: Final = re.compile(r'(W/)?("[!#-~]*")')


def etag(*revisions: int) -> str:
    return f'"{revisions[0]}"' if len(revisions) == 1 else f'"{"-".join(map(str, revisions))}"'


def is_not_modified(request: web.Request, tag: str) -> bool:
    header = request.headers.get(hdrs.IF_NONE_MATCH)
    # RFC 9110 specifies weak comparison for reads.
    return header is not None and (
        header.strip() == "*" or tag in [part.strip().removeprefix("W/") for part in header.split(",")]
    )


def etag_response(request: web.Request, body: bytes, *revisions: int) -> web.Response:
    """Return `body` with its ETag, or 304 if the client has this version already."""
    tag = etag(*revisions)
    headers = {hdrs.ETAG: tag}
    if hdrs.AUTHORIZATION not in request.headers:  # authenticated responses may contain personal data
        headers[hdrs.CACHE_CONTROL] = "private, no-cache"  # cacheable, but must be revalidated
    if is_not_modified(request, tag):
        return web.Response(status=304, headers=headers)
    return web.Response(body=body, content_type="application/json", headers=headers)


def require_match(request: web.Request) -> None:
    """Raise `Problem` `precondition_required` if `If-Match` is missing. The idempotency key remains usable."""
    if "If-Match" not in request.headers:
        detail = "Send If-Match with the resource's ETag. For an action on an order, use the order's ETag"
        raise Problem("precondition_required", detail, is_stored=False)


def is_conditional(request: web.Request) -> bool:
    """Return whether a write has an ETag precondition other than `If-Match: *`."""
    headers = request.headers
    return hdrs.IF_NONE_MATCH in headers or any(value.strip() != "*" for value in headers.getall(hdrs.IF_MATCH, ()))


def reject_conditions(request: web.Request, *, checks_etags: bool = False) -> None:
    """Raise `Problem` `precondition_unsupported` for a precondition that the handler would ignore."""
    if hdrs.IF_UNMODIFIED_SINCE in request.headers or (not checks_etags and is_conditional(request)):
        names = "If-Unmodified-Since" if checks_etags else "If-Match, If-None-Match or If-Unmodified-Since"
        raise Problem("precondition_unsupported", f"No changes were made. Send the request without {names}")


def check_match(request: web.Request, revision: int) -> None:
    """Call `check_tags` for a single record. A `revision` of 0 means that there is no record."""
    check_tags(request, [etag(revision)] if revision else [])


def check_tags(request: web.Request, current_tags: Collection[str]) -> None:
    """Check a write's preconditions against the resource's current ETags (empty if it does not exist).

    `If-Match: "7"` requires revision 7, `If-Match: *` an existing resource, and `If-None-Match: *` a missing one. The
    caller must compare the same revisions again in its transaction. Raises `Problem`: `precondition_failed`, or
    `malformed_request` for any other form of these headers.
    """
    # Repeated headers form a single list.
    if_match = ", ".join(request.headers.getall("If-Match", ())).strip() or None
    if_none_match = request.headers.get("If-None-Match")
    if if_match is None and if_none_match is None and "If-Match" not in request.headers:
        return
    if if_none_match is None and if_match is not None and _IF_MATCH.match(if_match):
        # A weak tag never matches in a write (RFC 9110, 13.1.1).
        tags = [tag for weak, tag in _TAG.findall(if_match) if not weak]
        is_satisfied = any(if_match == "*" or tag in tags for tag in current_tags)
    elif "If-Match" not in request.headers and if_none_match == "*":
        is_satisfied = not current_tags
    else:
        detail = 'Send one of: If-Match: "<ETag>", If-Match: *, If-None-Match: *'
        raise Problem("malformed_request", detail, is_stored=False)  # allow a corrected retry with the same key
    if not is_satisfied:
        raise Problem("precondition_failed", "Fetch the resource again and retry with its new ETag")
