"""Validates requests, responses and events against Stripe's OpenAPI specification."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

from jsonschema import Draft4Validator
from jsonschema.exceptions import best_match

from tests.support.fakes.fake_stripe import Exchange, Json


def _expand_nullable(schema: Json) -> Json:
    """Translate OpenAPI's `nullable`, which JSON Schema does not support."""
    return {"anyOf": [{"type": "null"}, schema]} if schema.get("nullable") is True else schema


class OpenApi:
    """The `check_*` methods raise `jsonschema.ValidationError` on a mismatch."""

    def __init__(self, path: Path) -> None:
        self._spec = json.loads(path.read_bytes(), object_hook=_expand_nullable)
        # The emulator's only deviation is sending null here. The adapter does not read this field.
        charge = self._spec["components"]["schemas"]["charge"]["properties"]
        charge["radar_options"] = _expand_nullable(charge["radar_options"] | {"nullable": True})
        self.version: str = self._spec["info"]["version"]

    def check_exchange(self, exchange: Exchange) -> None:
        paths = self._spec["paths"]
        matches = (path for path in paths if re.fullmatch(re.sub(r"{\w+}", "[^/]+", path), exchange.path))
        path = next(matches)
        operation = paths[path][exchange.method.lower()]
        if exchange.method == "GET":
            properties = {param["name"]: param["schema"] for param in operation["parameters"] if param["in"] == "query"}
            self._check(exchange.parameters, {"properties": properties, "additionalProperties": False})
        else:
            self.check_post(path, exchange.parameters)
        response = operation["responses"]["200" if exchange.status == 200 else "default"]
        self._check(exchange.response, response["content"]["application/json"]["schema"])

    def check_event(self, event: Json) -> None:
        schemas = self._spec["components"]["schemas"]
        self._check(event, schemas["event"])
        self._check(event["data"]["object"], schemas[event["data"]["object"]["object"]])

    def check_post(self, path: str, parameters: Json) -> None:
        body = self._spec["paths"][path]["post"]["requestBody"]
        self._check(parameters, body["content"]["application/x-www-form-urlencoded"]["schema"])

    def _check(self, value: Any, schema: Json) -> None:
        validator = Draft4Validator({**schema, "components": self._spec["components"]})
        if (error := best_match(validator.iter_errors(value))) is not None:
            raise error
