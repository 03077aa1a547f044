"""Custom schemathesis checks, loaded through SCHEMATHESIS_HOOKS."""

from __future__ import annotations

import json
import re
from typing import Any

import jsonschema_rs
import schemathesis
from schemathesis.core.failures import AcceptedNegativeData, Failure
from yarl import URL

from services.shared.api.etags import IF_MATCH_PATTERN

# Error codes meaning that a request does not match its schema.
_SCHEMA_ERRORS = frozenset(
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


# Rules that no schema can express: mutually exclusive parameters, duplicate products, national phone and postal code
# formats, internal URLs, and a service's event types.
_SEMANTIC_ERRORS = frozenset(
    {"not_combinable", "duplicate", "invalid_phone", "invalid_postal_code", "url_refused", "unknown_type"}
)
# Likewise for pagination cursors, references to pictures, categories and time zones, and lengths in bytes.
_SEMANTIC_ERRORS |= {"invalid_cursor", "not_found", "too_many_bytes"}
# Likewise for conflicts between price table rows, or between the fields of a coupon or manufacturer.
_SEMANTIC_ERRORS |= {
    "needs_home", "needs_home_tax", "taxed_export", "rate_twice", "percent_or_amount", "needs_currency",
    "ends_too_early", "invalid_moment", "days_reversed", "pickup_abroad", "needs_responsible_person",
}  # fmt: skip
# Only staff must send If-Match here. A schema cannot depend on the caller, so the document says so in prose.
_CANCEL_OPERATION = "POST /v1/orders/{id}/cancel"
_IF_MATCH = re.compile(IF_MATCH_PATTERN)


@schemathesis.check
def valid_request_is_not_rejected_as_malformed(
    ctx: schemathesis.CheckContext, response: schemathesis.Response, case: schemathesis.Case[Any]
) -> bool | None:
    if case.meta is None or not case.meta.generation.mode.is_positive or _has_whole_floats(case.body):
        return None
    if not _IF_MATCH.match(case.headers.get("If-Match", "*")):  # schemathesis uses its own values for this header
        return None
    if "problem+json" not in response.headers.get("content-type", [""])[0]:
        return None
    problem = json.loads(response.content)
    if any(error["code"] in _SEMANTIC_ERRORS for error in problem["errors"]):
        return None
    if problem["code"] == "precondition_required" and case.operation.label == _CANCEL_OPERATION:
        return None
    assert problem["code"] not in _SCHEMA_ERRORS, f"a schema-valid request was rejected: {problem['detail']}"
    return None


@schemathesis.check
def problem_details_match_response(
    ctx: schemathesis.CheckContext, response: schemathesis.Response, case: schemathesis.Case[Any]
) -> bool | None:
    # A replayed response contains the original request's details.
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
    """Discard an "invalid query parameter accepted" failure if the parameter was valid as sent.

    URL encoding drops empty lists and turns numbers and null into strings.
    """
    match = re.search(r"Invalid component: parameter `(\w+)` in query - ", failure.message)
    if not isinstance(failure, AcceptedNegativeData) or match is None:
        return True
    parameter: Any = next((candidate for candidate in case.operation.query if candidate.name == match[1]), None)
    values = URL(str(response.request.url)).query.getall(match[1], [])
    if not values:
        return parameter is not None and bool(parameter.is_required)
    if parameter is None or len(values) > 1:
        return True
    value = None if values[0] == "null" and jsonschema_rs.is_valid(parameter.validation_schema, None) else values[0]
    return not jsonschema_rs.is_valid(parameter.validation_schema, value, validate_formats=True)


def _has_whole_floats(value: Any) -> bool:
    """Return whether the value contains a float such as 1.0, which is an integer to JSON Schema but not to the API."""
    if isinstance(value, dict):
        return any(_has_whole_floats(item) for item in value.values())
    if isinstance(value, list):
        return any(_has_whole_floats(item) for item in value)
    return isinstance(value, float) and value.is_integer()
