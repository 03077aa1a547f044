"""OpenAPI links, which show how one response supplies the parameters of other operations.

Links are inferred from paths and field names:
- `POST /v1/things` returns an `id`, so it links to every path under `/v1/things/{id}`.
- `GET /v1/things` returns a list, so it links to the next page and to the GET endpoints of its first item.
- `PUT /v1/things/{id}` links to the other endpoints of the same resource.

Schema-driven tools such as `make verify NAME=fuzz` follow these links to find existing records.
"""

from __future__ import annotations

from typing import Any, get_args, get_origin, get_type_hints

from msgspec import Struct

from services.shared.api.endpoints import Api, BoundEndpoint, Endpoint


def response_links(bound: BoundEndpoint, response: Any, api: Api) -> dict[str, Any]:
    """Return the links, by name, for the body type `response`. Union types have no links."""
    source = bound.endpoint
    if isinstance(response, tuple):
        return {}
    links: dict[str, Any] = {}
    item = _item_type(response)
    if item is not None and source.query is not None and "starting_after" in source.query.__struct_fields__:
        links["next_page"] = {
            "operationId": source.handler.__name__,
            "description": "The next page, if `has_more` is true.",
            "parameters": {**_inherited_parameters(source), "starting_after": "$response.body#/next_cursor"},
        }
    for other in api.endpoints:
        target = other.endpoint
        if target is source or (item is not None and target.method != "GET"):
            continue
        parameters = _parameters(source, target, response if item is None else item, is_list=item is not None)
        if parameters:
            links[target.handler.__name__] = {"operationId": target.handler.__name__, "parameters": parameters}
    return links


def _parameters(source: Endpoint, target: Endpoint, kind: Any, *, is_list: bool) -> dict[str, str]:
    """Derive the parameters of `target` from the request and response of `source`. Empty if they are not linked."""
    path = _canonical_path(target.path)
    rest = path.removeprefix(source.path)
    if rest == path:
        return {}
    inherited = _inherited_parameters(source)
    required = list(target.parameters)
    if source.method == "PUT" and inherited and all(name in inherited for name in required):
        return inherited
    missing = [name for name in required if name not in inherited]
    creates_or_lists = is_list or source.method == "POST"
    if creates_or_lists and len(missing) == 1 and rest.startswith(f"/{{{missing[0]}}}") and missing[0] in _fields(kind):
        return {**inherited, missing[0]: f"$response.body#/{'data/0/' if is_list else ''}{missing[0]}"}
    return {}


def _canonical_path(path: str) -> str:
    """Map an unversioned path such as `/user/{id}` to its equivalent, `/v1/users/{id}`."""
    noun, _, rest = path.removeprefix("/").partition("/")
    return path if noun == "v1" else f"/v1/{noun}s/{rest}"


def _inherited_parameters(source: Endpoint) -> dict[str, str]:
    return {name: f"$request.path.{name}" for name in source.parameters}


def _fields(kind: Any) -> tuple[str, ...]:
    return kind.__struct_fields__ if isinstance(kind, type) and issubclass(kind, Struct) else ()


def _item_type(kind: Any) -> Any:
    """Return `Thing` for `Page[Thing]` or a struct with `data: list[Thing]`, or None if the type is not a list."""
    origin = get_origin(kind) or kind
    if "data" not in _fields(origin):
        return None
    arguments = get_args(kind) or get_args(get_type_hints(origin)["data"])
    return arguments[0] if len(arguments) == 1 else None
