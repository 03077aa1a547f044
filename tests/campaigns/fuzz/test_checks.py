from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import schemathesis
from schemathesis.core.failures import AcceptedNegativeData

from tests.campaigns.fuzz.checks import filter_failure

PARAMETER = {"name": "q", "in": "query", "schema": {"anyOf": [{"$ref": "#/components/schemas/Q"}, {"type": "null"}]}}
NOT_NULLABLE = {"name": "r", "in": "query", "schema": {"$ref": "#/components/schemas/Q"}}
DOCUMENT = {
    "openapi": "3.1.0",
    "paths": {"/": {"get": {"parameters": [PARAMETER, NOT_NULLABLE], "responses": {}}}},
    "components": {"schemas": {"Q": {"type": "string", "minLength": 1, "maxLength": 3}}},
}


@pytest.mark.parametrize(
    ("query", "is_kept"),
    [
        ("", False),
        ("q=1.3", False),
        ("q=null", False),
        ("r=null", True),
        ("q=", True),
        ("q=12345", True),
        ("q=a&q=b", True),
    ],
)
def test_failure_is_discarded_only_if_parameter_was_valid_as_sent(query: str, is_kept: bool) -> None:
    case = schemathesis.openapi.from_dict(DOCUMENT)["/"]["GET"].Case()
    message = f"Invalid component: parameter `{query[:1] or 'q'}` in query - violates `anyOf`"
    failure = AcceptedNegativeData(operation="GET /", message=message, status_code=200, expected_statuses=["400"])
    response: Any = SimpleNamespace(request=SimpleNamespace(url=f"http://shop/?{query}"))
    assert filter_failure(schemathesis.HookContext(), failure, case, response) is is_kept
