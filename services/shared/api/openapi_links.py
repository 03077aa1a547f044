"""OpenAPI links: which endpoints a client can call with the data of a response.

The links follow from paths and the names of fields:
- `POST /v1/things` responds with an `id`, so it links to every path that begins with `/v1/things/{id}`
- `GET /v1/things` responds with a list, so it links to the reads of its first thing, and to the next page
- `PUT /v1/things/{id}` links to the other endpoints of the same thing

Tools that explore an API by its document, such as `make verify NAME=fuzz`, find existing records through these links.
"""

from __future__ import annotations

from typing import Any, get_args, get_origin, get_type_hints

from msgspec import Struct

from services.shared.api.endpoints import Api, Bound, Endpoint


def links_of(bound: Bound, response: Any, api: Api) -> dict[str, Any]:
    """Return the links of a response by name. `response` is the type of its body. If the body may have several types,
    there are no links."""
    source = bound.endpoint
    if isinstance(response, tuple):
        return {}
    links: dict[str, Any] = {}
    item = _item_of(response)
    if item is not None and source.query is not None and "starting_after" in source.query.__struct_fields__:
        links["next_page"] = {
            "operationId": source.handler.__name__,
            "description": "The next page, if `has_more` is true.",
            "parameters": {**_same(source), "starting_after": "$response.body#/next_cursor"},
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
    """Return the parameters for `target`, taken from the request to `source` and its response. Empty if there is no
    link."""
    path = _versioned(target.path)
    rest = path.removeprefix(source.path)
    if rest == path:
        return {}
    own, wanted = _same(source), list(target.parameters)
    if source.method == "PUT" and own and all(name in own for name in wanted):
        return own
    new = [name for name in wanted if name not in own]
    creates_or_lists = is_list or source.method == "POST"
    if creates_or_lists and len(new) == 1 and rest.startswith(f"/{{{new[0]}}}") and new[0] in _fields(kind):
        return {**own, new[0]: f"$response.body#/{'data/0/' if is_list else ''}{new[0]}"}
    return {}


def _versioned(path: str) -> str:
    """Return the path in the usual form: `/user/{id}`, which other systems call, becomes `/v1/users/{id}`."""
    noun, _, rest = path.removeprefix("/").partition("/")
    return path if noun == "v1" else f"/v1/{noun}s/{rest}"


def _same(source: Endpoint) -> dict[str, str]:
    return {name: f"$request.path.{name}" for name in source.parameters}


def _fields(kind: Any) -> tuple[str, ...]:
    return kind.__struct_fields__ if isinstance(kind, type) and issubclass(kind, Struct) else ()


def _item_of(kind: Any) -> Any:
    """Return the type of a list's items: `Thing` for `Page[Thing]`, or for a struct whose field `data` is a list of
    things. None if the response is not a list."""
    origin = get_origin(kind) or kind
    if "data" not in _fields(origin):
        return None
    arguments = get_args(kind) or get_args(get_type_hints(origin)["data"])
    return arguments[0] if len(arguments) == 1 else None
