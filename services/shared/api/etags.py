"""ETags. An ETag is the revision of a record, such as "17". Every change gives the record a new revision.

A response that is made from several records has all their revisions, such as "17-0-21". 0 stands for a missing record.

A read with `If-None-Match` gives 304 if the client has the newest version. A write with `If-Match` checks the revision
twice: here, and again in the transaction that writes. Otherwise, the record could change in between. A write that
cannot check a condition rejects it (`reject_conditions`), so no condition is ever ignored.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Final

from aiohttp import hdrs, web

from services.shared.problems import Problem

# `*`, or a list of ETags. Tags that this service never made are also allowed: they match no record.
IF_MATCH_PATTERN: Final = r'^(\*|(W/)?"[!#-~]*"([ \t]*,[ \t]*(W/)?"[!#-~]*")*)$'
_IF_MATCH: Final = re.compile(IF_MATCH_PATTERN.replace("$", r"\Z"))
_TAG: Final = re.compile(r'(W/)?("[!#-~]*")')


def etag(*revisions: int) -> str:
    """Return the ETag of these revisions."""
    return f'"{revisions[0]}"' if len(revisions) == 1 else f'"{"-".join(map(str, revisions))}"'


def client_has(request: web.Request, tag: str) -> bool:
    """Return whether the client of a read says that it has the version with this ETag."""
    known = request.headers.get(hdrs.IF_NONE_MATCH)
    # For reads, RFC 9110 ignores whether a tag is weak.
    return known is not None and (
        known.strip() == "*" or tag in [part.strip().removeprefix("W/") for part in known.split(",")]
    )


def tagged_response(request: web.Request, body: bytes, *revisions: int) -> web.Response:
    """Return `body` with its ETag, or 304 if the client has this version already."""
    tag = etag(*revisions)
    headers = {hdrs.ETAG: tag}
    if hdrs.AUTHORIZATION not in request.headers:  # a response to somebody who is signed in may have personal data
        headers[hdrs.CACHE_CONTROL] = "private, no-cache"  # a client may keep it, but has to ask each time
    if client_has(request, tag):
        return web.Response(status=304, headers=headers)
    return web.Response(body=body, content_type="application/json", headers=headers)


def require_match(request: web.Request) -> None:
    """Raise `Problem` `precondition_required` if a write has no `If-Match`. It may be sent again with the same key."""
    if "If-Match" not in request.headers:
        detail = "Send If-Match with the ETag of what you read. For a command on an order, that is the order's ETag"
        raise Problem("precondition_required", detail, is_kept=False)


def is_conditional(request: web.Request) -> bool:
    """Return whether a write has a condition that an existing resource can fail, which `If-Match: *` is not."""
    headers = request.headers
    return hdrs.IF_NONE_MATCH in headers or any(one.strip() != "*" for one in headers.getall(hdrs.IF_MATCH, ()))


def reject_conditions(request: web.Request, *, checks_etags: bool = False) -> None:
    """Raise `Problem` `precondition_unsupported` if a write has a condition that its handler does not check. No handler
    checks a date."""
    if hdrs.IF_UNMODIFIED_SINCE in request.headers or (not checks_etags and is_conditional(request)):
        names = "If-Unmodified-Since" if checks_etags else "If-Match, If-None-Match or If-Unmodified-Since"
        raise Problem("precondition_unsupported", f"Nothing has changed. Send the request without {names}")


def check_match(request: web.Request, revision: int) -> None:
    """Call `check_tags` for a single record. A `revision` of 0 means that there is no record."""
    check_tags(request, [etag(revision)] if revision else [])


def check_tags(request: web.Request, current: Collection[str]) -> None:
    """Check the conditions of a write against the `current` ETags of its resource, which has none if it does not exist.

    `If-Match: "7"` allows the write at revision 7, `If-Match: *` if the resource exists, and `If-None-Match: *` if it
    does not. The caller has to compare the same revisions again in its transaction. Raises `Problem`:
    `precondition_failed`, or `malformed_request` for other headers."""
    # If the header is sent several times, its values are one list.
    if_match = ", ".join(request.headers.getall("If-Match", ())).strip() or None
    if_none_match = request.headers.get("If-None-Match")
    if if_match is None and if_none_match is None and "If-Match" not in request.headers:
        return
    if if_none_match is None and if_match is not None and _IF_MATCH.match(if_match):
        # A weak tag never matches in a write (RFC 9110, 13.1.1).
        tags = [tag for weak, tag in _TAG.findall(if_match) if not weak]
        holds = any(if_match == "*" or tag in tags for tag in current)
    elif "If-Match" not in request.headers and if_none_match == "*":
        holds = not current
    else:
        detail = 'Send one of: If-Match: "<ETag>", If-Match: *, If-None-Match: *'
        raise Problem("malformed_request", detail, is_kept=False)  # with a mended header, the same key must work
    if not holds:
        raise Problem("precondition_failed", "Read it again, and send your change with the new ETag")
