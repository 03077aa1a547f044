"""Checks that schemathesis does not have. It loads this module because of SCHEMATHESIS_HOOKS."""

from __future__ import annotations

import json
import re
from typing import Any

import jsonschema_rs
import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, Failure
from yarl import URL

from services.shared.api.etags import IF_MATCH_PATTERN

# Error codes that say that the request does not have the documented form.
_OF_FORM = frozenset(
    {
        "malformed_json",
        "malformed_request",
        "invalid_body",
        "invalid_parameter",
        "unsupported_media_type",
        "idempotency_key_required",
        "invalid_idempotency_key",
        "precondition_required",
    }
)


# Rules that no schema can express: parameters that exclude each other, a product that is in two lines, which phone
# numbers exist in a country, which addresses are internal, and which types of events a service has.
_NOT_OF_SCHEMAS = frozenset(
    {"not_combinable", "duplicate", "invalid_phone", "invalid_postal_code", "url_refused", "unknown_type"}
)
# The same for the cursors that a list has given out, the pictures and categories that exist, and lengths in bytes.
_NOT_OF_SCHEMAS |= {"invalid_cursor", "not_found", "too_many_bytes"}
# The same for rows of the price tables, and fields of a coupon or a manufacturer, that contradict each other.
_NOT_OF_SCHEMAS |= {
    "needs_home", "needs_home_tax", "taxed_export", "rate_twice", "percent_or_amount", "needs_currency",
    "ends_too_early", "invalid_moment", "days_reversed", "pickup_abroad", "needs_responsible_person",
}  # fmt: skip
# Only staff have to send If-Match here. The document says so in words, because no schema knows who asks.
_NEEDS_MATCH_FROM_STAFF = "POST /v1/orders/{id}/cancel"
_IF_MATCH = re.compile(IF_MATCH_PATTERN)


@schemathesis.check
def what_the_document_allows_is_not_malformed(
    ctx: schemathesis.CheckContext, response: schemathesis.Response, case: schemathesis.Case[Any]
) -> bool | None:
    if case.meta is None or not case.meta.generation.mode.is_positive or _has_whole_floats(case.body):
        return None
    if not _IF_MATCH.match(case.headers.get("If-Match", "*")):  # schemathesis uses its own values for this header
        return None
    if "problem+json" not in response.headers.get("content-type", [""])[0]:
        return None
    problem = json.loads(response.content)
    if any(error["code"] in _NOT_OF_SCHEMAS for error in problem["errors"]):
        return None
    if problem["code"] == "precondition_required" and case.operation.label == _NEEDS_MATCH_FROM_STAFF:
        return None
    assert problem["code"] not in _OF_FORM, f"allowed by the document, but refused: {problem['detail']}"
    return None


@schemathesis.check
def problems_tell_what_they_are(
    ctx: schemathesis.CheckContext, response: schemathesis.Response, case: schemathesis.Case[Any]
) -> bool | None:
    # a repeated response, with the words of that time
    if response.status_code < 400 or "idempotent-replayed" in response.headers:
        return None
    problem = json.loads(response.content)
    assert problem["status"] == response.status_code
    assert problem["type"] == f"/problems/{problem['code']}"
    assert [problem["request_id"]] == response.headers["x-request-id"]
    for error in problem["errors"]:
        assert error["pointer"] == "" or error["pointer"].startswith("/"), error
    return None


@schemathesis.hook
def filter_failure(
    context: schemathesis.HookContext, failure: Failure, case: schemathesis.Case[Any], response: schemathesis.Response
) -> bool:
    """Drop a complaint that an invalid query parameter was accepted if it was valid as sent. In a URL, an empty list
    disappears, and a number becomes a string."""
    named = re.search(r"Invalid component: parameter `(\w+)` in query - ", failure.message)
    if not isinstance(failure, AcceptedNegativeData) or named is None:
        return True
    parameter: Any = next((one for one in case.operation.query if one.name == named[1]), None)
    sent = URL(str(response.request.url)).query.getall(named[1], [])
    if not sent:
        return parameter is not None and bool(parameter.is_required)
    if parameter is None or len(sent) > 1:
        return True
    return not jsonschema_rs.is_valid(parameter.validation_schema, sent[0], validate_formats=True)


def _has_whole_floats(value: Any) -> bool:
    """Return whether there is a number like 1.0. For JSON Schema it is an integer, but not for us, nor for anybody who
    counts money. No schema can express that."""
    if isinstance(value, dict):
        return any(_has_whole_floats(one) for one in value.values())
    if isinstance(value, list):
        return any(_has_whole_floats(one) for one in value)
    return isinstance(value, float) and value.is_integer()
