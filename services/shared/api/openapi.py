"""Generates a service's OpenAPI 3.1 document from its endpoint declarations."""

from __future__ import annotations

import inspect
from typing import Any, Final

import msgspec

import kvstore
from services.shared.api.endpoints import (
    SHARED_KEY_CHARS_MIN,
    Access,
    Api,
    BoundEndpoint,
    Condition,
    Endpoint,
    EventStream,
)
from services.shared.api.etags import IF_MATCH_PATTERN
from services.shared.api.openapi_links import response_links
from services.shared.api.uploads import OCTET_STREAM, Media
from services.shared.auth.tokens import RECENT_SIGN_IN_S, Audience
from services.shared.http.bodies import PRINTABLE
from services.shared.problems import PROBLEMS, ProblemBody
from services.shared.store.records import STALENESS_MAX_S, encode

_REF_TEMPLATE: Final = "#/components/schemas/{name}"
_JSON_MEDIA_TYPE: Final = "application/json"
_PROBLEM_MEDIA_TYPE: Final = "application/problem+json"
_STALENESS_NOTE: Final = f"Without an `Authorization` header, the response may be up to {STALENESS_MAX_S:g} s old."
_API_KEY_SCHEME: Final = {"type": "http", "scheme": "bearer", "description": "The `secret` from `POST /v1/api-keys`."}

# Shown at the top of /docs. Assumes no prior knowledge.
_INTRODUCTION: Final = """

**Try it.** Under *Start here* on the user service's page, execute *Register an account* and *Sign in*. Follow the link
at the top to the order service, and execute *Place an order* and *Read an order's total*. The pages fill in the tokens
and the order's id. The example orders a product of the test data, so in your own shop, change its `sku`.

**Sign in.** `POST /v1/sessions` on the user service returns two ten-minute tokens and a refresh token. The
`account_token` is for the user service, and the `access_token` is for all others. Send the token as
`Authorization: Bearer …`. To use a token from elsewhere on this page, press *Authorize* and paste it.

**Errors** are `application/problem+json` (RFC 9457). `code` is a stable identifier and `detail` is human-readable.
`errors` lists invalid body or query fields. If `retryable` is true, the same request may succeed later.
Quote `request_id` when asking for help, because it identifies the request in the logs.

**Retries.** Some requests need an `Idempotency-Key`. Send a new random value with each new request. If you get no
response, retry the request with the same key. The service executes it only once, and replays its response with
`Idempotent-Replayed: true`. This page generates the key, and reuses it for an identical request until you reload.

**Updates.** Reading a record returns an `ETag`. Send it as `If-Match` when you update the record. If
the record has changed in the meantime, the request fails with 412. A write that does not list the header
rejects it with 400, unless it is `*`.

**Lists** are paginated. To get the next page, send `next_cursor` as `starting_after`.

**Money** is an integer in the smallest unit of its currency. 1250 means 12.50 EUR, 1.250 KWD or 1250 JPY.

**Tracing.** You can send a `traceparent` header (W3C Trace Context). It appears in the logs and is forwarded to
payment providers.
"""


_document_cache: Final[dict[Any, bytes]] = {}


def encoded_document(api: Api) -> bytes:
    """Return the document as JSON. The result is cached, because it takes about 0.1 s to build."""
    handlers = tuple((bound.endpoint.handler, bound.tag) for bound in api.endpoints)
    key = (api.title, api.description, handlers)
    if key not in _document_cache:
        _document_cache[key] = msgspec.json.encode(document(api))
    return _document_cache[key]


def document(api: Api) -> dict[str, Any]:
    schemas = _Schemas(api)
    token = "account_token" if api.audience is Audience.USERS else "access_token"
    paths: dict[str, dict[str, Any]] = {}
    for bound in api.endpoints:
        paths.setdefault(bound.endpoint.path, {})[bound.endpoint.method.lower()] = _operation(bound, api, schemas)
    tags = list(dict.fromkeys(bound.tag for bound in api.endpoints))
    codes = sorted({code for bound in api.endpoints for code in bound.endpoint.all_problems})
    return {
        "openapi": "3.1.0",
        "info": {"title": api.title, "description": api.description + _INTRODUCTION, "version": kvstore.__version__},
        "servers": [{"url": "."}],  # relative, so that it works under a proxy's path prefix
        "tags": [{"name": tag} for tag in tags],
        "paths": paths,
        "components": {
            "schemas": schemas.components,
            "headers": _HEADERS,
            "examples": {code: _example(code) for code in codes},
            "securitySchemes": {
                "token": {
                    "type": "http",
                    "scheme": "bearer",
                    "bearerFormat": "JWT",
                    "description": f"The `{token}` from `POST /v1/sessions` on the user service.",
                },
                **({"apiKey": _API_KEY_SCHEME} if api.accepts_api_keys else {}),
            },
        },
    }


# --- schemas ----------------------------------------------------------------------------------------------------------


class _Schemas:
    """JSON schemas for all types in an API, generated together so that each type has a single name."""

    def __init__(self, api: Api) -> None:
        types: list[Any] = [ProblemBody, *api.event_data.values()]
        for bound in api.endpoints:
            endpoint = bound.endpoint
            types += [kind for response in endpoint.responses.values() for kind in _body_types(response)]
            types += [kind for kind in (endpoint.query, endpoint.body) if kind is not None]
            types += endpoint.parameters.values()
        unique_types = list(dict.fromkeys(types))
        schemas, components = msgspec.json.schema_components(unique_types, ref_template=_REF_TEMPLATE)
        self._by_type = dict(zip(unique_types, (_make_portable(schema) for schema in schemas), strict=True))
        queries = {bound.endpoint.query.__name__ for bound in api.endpoints if bound.endpoint.query is not None}
        self._by_name = {name: _make_portable(schema) for name, schema in components.items()}
        for bound in api.endpoints:
            if bound.endpoint.body is not None:
                self._by_name[bound.endpoint.body.__name__].update(bound.endpoint.body.schema_extra)
        self.components = {name: schema for name, schema in self._by_name.items() if name not in queries}
        for schema in self.components.values():
            for field in schema.get("properties", {}).values():
                _describe_default(field)
        if api.event_data:
            self._add_event_variants(api.event_data)

    def _add_event_variants(self, data: dict[str, Any]) -> None:
        """Turn `Event` into a discriminated union in which `type` selects the schema of `data`."""
        event = self.components["Event"]
        del event["properties"]["data"]  # a generic object here would let clients read nonexistent fields
        for kind in dict.fromkeys(data.values()):
            fields = {"type": {"enum": [name for name in data if data[name] is kind]}, "data": self.for_type(kind)}
            event.setdefault("oneOf", []).append({"type": "object", "properties": fields, "required": list(fields)})

    def for_type(self, kind: Any) -> Any:
        return self._by_type[kind]

    def fields(self, kind: type) -> tuple[dict[str, Any], frozenset[str]]:
        """Return the fields of a struct, and the names of the required ones."""
        schema = self._by_name[kind.__name__]
        return schema["properties"], frozenset(schema.get("required", ()))


def _describe_default(field: dict[str, Any]) -> None:
    """Move a field's default into its description.

    openapi-typescript treats a field with a `default` as required, but requests and many responses omit it.
    """
    if (default := field.pop("default", None)) is not None:
        field["description"] = f"{field.get('description', '')} Default: `{encode(default).decode()}`.".lstrip()
        field.setdefault("examples", [default])  # Swagger UI prefills requests from examples


def _body_types(response: Any) -> tuple[Any, ...]:
    if response in (None, EventStream) or isinstance(response, Media):
        return ()
    return response if isinstance(response, tuple) else (response,)


def _make_portable(schema: Any) -> Any:
    """Convert a schema's patterns to ECMAScript syntax and dedent its descriptions."""
    if isinstance(schema, list):
        return [_make_portable(value) for value in schema]
    if not isinstance(schema, dict):
        return schema
    portable = {key: _make_portable(value) for key, value in schema.items()}
    for key, convert in (("pattern", _to_ecma_pattern), ("description", inspect.cleandoc)):
        if isinstance(portable.get(key), str):  # otherwise it is a property with this name
            portable[key] = convert(portable[key])
    if schema.get("pattern") == PRINTABLE:
        portable.setdefault("examples", ["Some text"])  # otherwise Swagger UI generates gibberish from the pattern
    if portable.get("type") == "object" and "properties" not in portable:
        portable.setdefault("additionalProperties", True)  # otherwise openapi-typescript allows no properties
    return portable


def _to_ecma_pattern(pattern: str) -> str:
    return pattern.replace(r"\A", "^").replace(r"\Z", "$")


# --- operations -------------------------------------------------------------------------------------------------------


def _operation(bound: BoundEndpoint, api: Api, schemas: _Schemas) -> dict[str, Any]:
    endpoint = bound.endpoint
    summary, _, description = inspect.cleandoc(endpoint.handler.__doc__ or "").partition("\n\n")
    operation: dict[str, Any] = {
        "operationId": endpoint.handler.__name__,
        "tags": [bound.tag],
        "summary": " ".join(summary.split()),
        "parameters": _parameters(endpoint, schemas),
        "responses": _responses(bound, api, schemas),
        "security": _security(endpoint),
    }
    access_note = (
        "" if endpoint.access in (Access.ANYONE, Access.SIGNED_IN) else f"Requires the {endpoint.access} role."
    )
    if endpoint.grants_access:
        access_note += f" The sign-in must be at most {RECENT_SIGN_IN_S} seconds old."
    if endpoint.scope is not None and api.accepts_api_keys:
        operation["security"].append({"apiKey": [scope.value for scope in endpoint.scopes]})
        scopes = " and ".join(f"`{scope}`" for scope in endpoint.scopes)
        access_note = f"{access_note} Scope for API keys: {scopes}.".lstrip()
    staleness_note = _STALENESS_NOTE if endpoint.allows_stale else ""
    text = "\n\n".join(part for part in (" ".join(description.split()), access_note, staleness_note) if part)
    if text:
        operation["description"] = text
    if endpoint.body is not None:
        operation["requestBody"] = {
            "required": True,
            "content": {_JSON_MEDIA_TYPE: {"schema": schemas.for_type(endpoint.body)}},
        }
    elif endpoint.upload is not None:
        operation["requestBody"] = {
            "required": True,
            "description": f"The raw file, up to {endpoint.upload.bytes_max} bytes.",
            "content": {name: {"schema": _FILE_SCHEMA} for name in (*endpoint.upload.media_types, OCTET_STREAM)},
        }
    return operation


def _security(endpoint: Endpoint) -> list[dict[str, list[str]]]:
    if endpoint.access is not Access.ANYONE or endpoint.checks_token:
        return [{"token": []}]
    return [{}, {"token": []}] if endpoint.reads_token else []


def _parameters(endpoint: Endpoint, schemas: _Schemas) -> list[dict[str, Any]]:
    parameters: list[dict[str, Any]] = [
        {"name": name, "in": "path", "required": True, "schema": schemas.for_type(kind)}
        for name, kind in endpoint.parameters.items()
    ]
    if endpoint.query is not None:
        fields, required = schemas.fields(endpoint.query)
        parameters += [
            {
                "name": name,
                "in": "query",
                "required": name in required,
                "schema": schema,
                **_parameter_description(schema),
            }
            for name, schema in fields.items()
        ]
    if endpoint.access in (Access.ANYONE, Access.SIGNED_IN):  # staff must name the record that they change
        for parameter in parameters:
            if parameter["required"] and "examples" in parameter["schema"]:
                parameter["example"] = parameter["schema"]["examples"][0]  # Swagger UI prefills only this
    if endpoint.idempotent:
        min_length = SHARED_KEY_CHARS_MIN if endpoint.access is Access.ANYONE else 1
        parameters.append(
            {
                "name": "Idempotency-Key",
                "in": "header",
                "required": True,
                "description": "A random value that is unique to this request. Reuse it when you retry the request.",
                "schema": {
                    "type": "string",
                    "minLength": min_length,
                    "maxLength": 255,
                    "pattern": f"^[!-~]{{{min_length},255}}$",
                },
                # Anonymous callers share their keys, so a published one would let them read each other's responses.
                **({} if endpoint.access is Access.ANYONE else {"example": "replace-with-a-random-value"}),
            }
        )
    if endpoint.condition is not Condition.NONE:
        parameters.append(
            {
                "name": "If-Match",
                "in": "header",
                "required": endpoint.condition is Condition.REQUIRED,
                "description": "The ETag returned when you read the record. A list matches any of its ETags, and `*` "
                "matches any version. To write only if the record does not exist, send "
                "`If-None-Match: *` instead.",
                "schema": {"type": "string", "pattern": IF_MATCH_PATTERN},
            }
        )
    if 304 in endpoint.responses:
        parameters.append(
            {
                "name": "If-None-Match",
                "in": "header",
                "required": False,
                "description": "The ETag of your cached copy. If it is still current, the response is 304.",
                "schema": _STRING,  # a malformed value simply does not match
            }
        )
    return parameters


def _parameter_description(schema: dict[str, Any]) -> dict[str, str]:
    """Copy the description of a parameter's schema to the parameter itself, because Swagger UI shows it there."""
    options = [schema, *schema.get("anyOf", ())]
    return next(({"description": option["description"]} for option in options if "description" in option), {})


# --- responses --------------------------------------------------------------------------------------------------------


def _responses(bound: BoundEndpoint, api: Api, schemas: _Schemas) -> dict[str, Any]:
    endpoint = bound.endpoint
    responses: dict[str, Any] = {}
    for status, kind in endpoint.responses.items():
        response: dict[str, Any] = {
            "description": _STATUS_TEXTS.get(status, "Success"),
            "headers": _header_refs(_response_headers(endpoint, status)),
        }
        bodies = [schemas.for_type(body_type) for body_type in _body_types(kind)]
        if bodies:
            response["content"] = {_JSON_MEDIA_TYPE: {"schema": bodies[0] if len(bodies) == 1 else {"anyOf": bodies}}}
            links = response_links(bound, kind, api)
            if links:
                response["links"] = links
        elif kind is EventStream:
            response["content"] = {"text/event-stream": {"schema": _EVENT_STREAM_SCHEMA}}
        elif isinstance(kind, Media):
            response["content"] = {kind.media_type: {"schema": _FILE_SCHEMA}}
        responses[str(status)] = response
    by_status: dict[int, list[str]] = {}
    for code in sorted(endpoint.all_problems):
        by_status.setdefault(PROBLEMS[code].status, []).append(code)
    for status, codes in sorted(by_status.items()):
        responses[str(status)] = _problem_response(endpoint, status, codes, schemas)
    return responses


def _problem_response(endpoint: Endpoint, status: int, codes: list[str], schemas: _Schemas) -> dict[str, Any]:
    names = ["X-Request-Id", "RateLimit-Policy", "RateLimit", *_HEADERS_BY_STATUS.get(status, ())]
    if endpoint.idempotent and status < 500:
        names.append("Idempotent-Replayed")
    constraints = {"type": "object", "properties": {"status": {"const": status}, "code": {"enum": codes}}}
    return {
        "description": "; ".join(f"`{code}`: {PROBLEMS[code].title}" for code in codes),
        "headers": _header_refs(names),
        "content": {
            _PROBLEM_MEDIA_TYPE: {
                "schema": {"allOf": [schemas.for_type(ProblemBody), constraints]},
                "examples": {code: {"$ref": f"#/components/examples/{code}"} for code in codes},
            }
        },
    }


def _response_headers(endpoint: Endpoint, status: int) -> list[str]:
    names = ["X-Request-Id", "RateLimit-Policy", "RateLimit"]
    if 304 in endpoint.responses:
        names.append("ETag")
    elif endpoint.condition is not Condition.NONE and status != 204 and not endpoint.idempotent:
        names.append("ETagOfChange")
    if status == 201:
        names.append("Location")
    if endpoint.idempotent:
        names.append("Idempotent-Replayed")
    return names


def _header_refs(names: list[str]) -> dict[str, Any]:
    return {_HEADER_NAMES.get(name, name): {"$ref": f"#/components/headers/{name}"} for name in names}


def _header(description: str, schema: dict[str, Any], *, required: bool = False) -> dict[str, Any]:
    return {"description": description, "required": required, "schema": schema}


_STRING: Final[dict[str, Any]] = {"type": "string"}
_FILE_SCHEMA: Final = {"type": "string", "format": "binary"}  # makes Swagger UI show a file picker
# Description only, because tools disagree on whether this schema applies to the stream or to each event.
_EVENT_STREAM_SCHEMA: Final = {
    "description": "An open-ended stream of server-sent events. See the endpoint for details."
}
_SECONDS_SCHEMA: Final[dict[str, Any]] = {"type": "integer", "minimum": 0}
# One revision per record in the response, with 0 for a missing record.
_ETAG_SCHEMA: Final[dict[str, Any]] = {
    "type": "string",
    "pattern": '^"(0|[1-9][0-9]{0,17})(-(0|[1-9][0-9]{0,17})){0,4}"$',
}
# Tests verify that required headers are present.
_HEADERS: Final = {
    "X-Request-Id": _header("Identifies this request in the logs.", _STRING, required=True),
    "RateLimit-Policy": _header("The rate limit, if any: `q` requests per `w` seconds.", _STRING),
    "RateLimit": _header("`r` requests remain, and the quota is fully restored in `t` seconds.", _STRING),
    "ETag": _header("The version of the record.", _ETAG_SCHEMA, required=True),
    "ETagOfChange": _header("The new version of the record.", _ETAG_SCHEMA),
    "Location": _header("The path of the new record.", _STRING),
    "Idempotent-Replayed": _header("`true` if this is a replay of a stored response.", {"const": "true"}),
    "Retry-After": _header("Seconds to wait before the next attempt.", _SECONDS_SCHEMA, required=True),
    "WWW-Authenticate": _header("Why the token was rejected.", _STRING, required=True),
    "Allow": _header("The methods that this path allows.", _STRING, required=True),
}
_HEADER_NAMES: Final = {"ETagOfChange": "ETag"}
_HEADERS_BY_STATUS: Final = {
    401: ("WWW-Authenticate",),
    405: ("Allow",),
    429: ("Retry-After",),
    503: ("Retry-After",),
}


def _example(code: str) -> dict[str, Any]:
    kind = PROBLEMS[code]
    body = ProblemBody(
        f"/problems/{code}",
        kind.title,
        kind.status,
        kind.title,
        "/v1/…",
        code,
        "f0e1d2c3b4a5968778695a4b",
        kind.retryable,
    )
    return {"summary": kind.title, "value": msgspec.to_builtins(body)}


_STATUS_TEXTS: Final = {200: "Success", 201: "Created", 202: "Accepted", 204: "No content", 304: "Not modified"}
