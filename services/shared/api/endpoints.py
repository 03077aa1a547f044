"""Declares endpoints. One declaration gives the route, the validation of the request, and the endpoint's part of the
OpenAPI document (`openapi.py`):

    class Orders:
        @post("/v1/orders", {201: OrderBody}, access=Access.SIGNED_IN, idempotent=True, problems=("unknown_product",))
        async def place(self, call: Call, body: OrderInput) -> web.Response:
            "Place an order. The docstring is the description."

    api = Api("orders", "…", tokens, commands)
    api.add(Orders(…), tag="Orders")
    app.add_routes(api.routes())

The arguments of a handler say what it needs. `body` is a `RequestBody`, `query` is a `Query`, and any other argument is
the path parameter of that name. A handler returns a response, or the `Response` of a command: a write with an
idempotency key (`shared/store/idempotency.py`). For bodies that are not JSON, see `uploads.py`.

Before the handler runs, the request passes authentication, the rate limit, admission and validation. An invalid or
unexpected body or query gets an error response that names the field. A malformed path parameter gives 404, as in
`GET /v1/orders/abc`. It gives 400 if the request would create a resource with that name.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable
from enum import StrEnum
from functools import cache, partial
from typing import Any, Final, Protocol, TypeVar, get_type_hints
from urllib.parse import quote

import msgspec
import structlog
from aiohttp import web
from aiohttp.hdrs import AUTHORIZATION
from msgspec import Meta, Struct

import kvstore
from services.shared.api.etags import check_tags, is_conditional, reject_conditions, require_match
from services.shared.api.uploads import Upload, UploadReader
from services.shared.auth.tokens import API_KEY_START, GUEST_TOKEN_START, Caller, Role, Scope, Tokens
from services.shared.http.admission import Overloaded, Stage
from services.shared.http.bodies import BodyReader, RequestBody, field_error
from services.shared.http.client_addresses import client_address, counted_client, limited_client, origin_of
from services.shared.http.in_flight import read_body
from services.shared.http.limits import Allowance, Limit
from services.shared.http.responses import NOTES, command_response
from services.shared.problems import PROBLEMS, Problem, parameter_problem
from services.shared.store.audit_log import StaffRequest
from services.shared.store.idempotency import Idempotency, IdempotentRequest, Response
from services.shared.store.ids import Id, parse_id
from services.shared.store.sealing import SEALED_TEXT

log = structlog.get_logger("services")

Handler = Callable[..., Awaitable[web.StreamResponse | Response]]
H = TypeVar("H", bound=Handler)
# The type of the response body for each status code: a struct, a tuple of structs if it may be any of them, a `Media`,
# or None for no body.
Responses = dict[int, Any]
# Returns the guest that a token names, and the id of the one order that it is for. Raises `Problem`.
VerifyGuest = Callable[[str], Awaitable[tuple[Caller, int]]]


class Access(StrEnum):
    """The callers that an endpoint accepts. Handlers still check whether the record belongs to the caller."""

    ANYONE = "anyone"
    SIGNED_IN = "signed in"
    STAFF = "staff"
    ADMIN = "admin"


class Condition(StrEnum):
    """Whether a write checks `If-Match`: never (400 with it), if the client sends it, or always (428 without it)."""

    NONE = "none"
    OFFERED = "offered"
    REQUIRED = "required"


class EventStream:
    """Marks a response as a stream of server-sent events. It takes the place of the body's type in a declaration."""


class Query(Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of query strings. Each field is a parameter."""


class Endpoint(Struct, frozen=True, kw_only=True):
    """The declaration of one endpoint.

    - `scope`: API keys with this scope may use the endpoint, as staff. Without it, no key has any right here.
    - `grants_access`: the request gives access that outlives the session, such as an API key. The session may be a
      stolen one, so the admin must have signed in recently. That also holds for a retry, whose stored response may have
      a secret. The refusal is not stored, so the same idempotency key works after a new sign-in.
    - `problems`: the codes that the handler itself may raise.
    - `reads_token`: if it is false, an Authorization header is ignored. That is for requests such as a sign-in, where
      clients may still send an expired token.
    - `checks_token`: the endpoint needs a bearer token that may be of another kind. The handler checks it.
    - `signed`: the request has a signature over its body instead of a token. The handler reads the body and checks the
      signature. Only the requests that the handler rejects count against the rate limit of their IP address.
    - `upload`: the body is a file, and not JSON. The handler's argument `body` gets its bytes.
    """

    method: str
    path: str
    responses: Responses
    handler: Handler
    access: Access = Access.ANYONE
    scope: Scope | None = None
    grants_access: bool = False
    reads_token: bool = True
    checks_token: bool = False
    signed: bool = False
    idempotent: bool = False
    condition: Condition = Condition.NONE
    problems: tuple[str, ...] = ()
    upload: Upload | None = None
    # Filled from the handler's signature.
    parameters: dict[str, Any] = {}
    query: type[Query] | None = None
    body: type[RequestBody] | None = None

    def __post_init__(self) -> None:
        path, is_open = self.path, self.access is Access.ANYONE
        unknown = [code for code in self.problems if code not in PROBLEMS]
        assert not unknown, f"{self.method} {path} declares problems that do not exist: {unknown}"
        assert self.reads_token or is_open, f"{path} needs a token to know its caller"
        assert not self.signed or (is_open and not self.reads_token), f"{path} cannot have a signature and a token"
        assert not (self.idempotent and is_open and self.reads_token), "keys count for one user, or for all strangers"
        assert not self.grants_access or self.access is Access.ADMIN, f"{path}: only admins grant access"
        assert not self.creates or self.condition is not Condition.NONE, f"{path} has to check `If-Match: *`"
        assert self.upload is None or self.access in _ROLES, f"{path} would let strangers fill the memory"
        assert self.upload is None or not self.idempotent, f"{path}: the fingerprint of a command is made from JSON"

    @property
    def creates(self) -> bool:
        """Whether the endpoint may create the resource in its path."""
        return self.method == "PUT" and 201 in self.responses

    @property
    def takes_guests(self) -> bool:
        """Whether a guest token is accepted. It is valid only for the order in the path."""
        return self.access is Access.SIGNED_IN and f"{self.path}/".startswith("/v1/orders/{id}/")

    @property
    def all_problems(self) -> frozenset[str]:
        """All error codes of the endpoint: those of the handler, and those of the checks before it."""
        codes = {*self.problems, *_EVERYWHERE}
        if self.reads_token:
            codes |= _WITH_TOKEN
        if self.access is not Access.ANYONE:
            codes |= {"authentication_required", "forbidden"}
        if self.grants_access:
            codes.add("sign_in_too_old")
        if self.parameters:
            codes.add("not_found")
        if self.query is not None or self.creates:
            codes.add("invalid_parameter")
        if self.body is not None:
            codes |= _WITH_BODY
        if self.upload is not None:
            codes |= _WITH_UPLOAD
        if self.idempotent:
            codes |= _IDEMPOTENT
        if self.method != "GET":
            codes.add("precondition_unsupported")
        if self.condition is not Condition.NONE:
            codes |= {"malformed_request", "precondition_failed"}
        if self.condition is Condition.REQUIRED:
            codes.add("precondition_required")
        return frozenset(codes)


_EVERYWHERE: Final = frozenset(
    {"internal", "malformed_request", "overloaded", "rate_limited", "shutting_down", "store_unavailable",
     "store_full", "outcome_unknown", "contended"}
)  # fmt: skip
_WITH_TOKEN: Final = frozenset({"invalid_token", "token_expired", "keys_unavailable"})  # also if it needs no token
_WITH_UPLOAD: Final = frozenset({"unsupported_media_type", "body_too_large", "body_timeout"})
_WITH_BODY: Final = _WITH_UPLOAD | {"malformed_json", "invalid_body"}
_IDEMPOTENT: Final = frozenset({"idempotency_key_required", "invalid_idempotency_key", "idempotency_key_reused"})


class Call:
    """One authenticated and validated request to an endpoint."""

    __slots__ = ("_allowance", "_caller", "_command", "_counted", "request", "staff_if_any")

    def __init__(self, request: web.Request, allowance: Allowance | None = None) -> None:
        self.request = request
        self._allowance = allowance
        self._counted = 0  # the customer whose allowance this request uses
        self._caller: Caller | None = None
        self._command: IdempotentRequest | None = None
        self.staff_if_any: StaffRequest | None = None
        """The request for the audit log if staff sent it. None for customers and anonymous callers."""

    @property
    def caller(self) -> Caller:
        """The signed-in user. Not for endpoints with `Access.ANYONE`."""
        assert self._caller is not None
        return self._caller

    @property
    def caller_if_any(self) -> Caller | None:
        """The signed-in user, or None if the request has no token."""
        return self._caller

    @property
    def staff(self) -> StaffRequest:
        """The request for the audit log. Only for endpoints with `Access.STAFF` or `Access.ADMIN`."""
        assert self.staff_if_any is not None
        return self.staff_if_any

    @property
    def command(self) -> IdempotentRequest:
        """The request as an idempotent command. Only for endpoints that are declared `idempotent`."""
        assert self._command is not None
        return self._command

    def count_change(self, user_id: int, role: Role) -> None:
        """Count a write against the customer's daily storage allowance. Raises `Problem` `rate_limited` if that is used
        up.

        This is done before each request of a signed-in user, except for GET and DELETE. Other requests that store data
        permanently have to call it."""
        if self._allowance is not None and role is Role.CUSTOMER:
            self._allowance.take(user_id, client_address(self.request))
            self._counted = user_id

    def count_bytes(self, size_bytes: int) -> None:
        """Count the size of a change that may be large. This is done for the response to each command."""
        if self._allowance is not None and self._counted:
            self._allowance.add(self._counted, client_address(self.request), size_bytes)


# --- declaring --------------------------------------------------------------------------------------------------------

_DECLARED: Final = "__endpoint__"


def endpoint(method: str, path: str, responses: Responses, **more: Any) -> Callable[[H], H]:
    """Declare the decorated method as an endpoint. `more` are fields of `Endpoint`."""

    def declare(handler: H) -> H:
        setattr(handler, _DECLARED, Endpoint(method=method, path=path, responses=responses, handler=handler, **more))
        return handler

    return declare


get = partial(endpoint, "GET")
post = partial(endpoint, "POST")
put = partial(endpoint, "PUT")
patch = partial(endpoint, "PATCH")
delete = partial(endpoint, "DELETE")


# --- serving ----------------------------------------------------------------------------------------------------------


class Admission(Protocol):
    """How a service orders its customers' requests under overload (`shared/http/admission.py`)."""

    def stage_of(self, declared: Endpoint) -> Stage:
        """Return how far a customer who calls an endpoint has come."""

    async def enter(self, request: web.Request, stage: Stage) -> None:
        """Wait for a slot. Raises `Overloaded`."""


class Bound(Struct, frozen=True):
    """An endpoint and the object whose method handles it."""

    endpoint: Endpoint
    handler: Handler
    tag: str


class Api:
    """All endpoints of a service, as its application serves them."""

    def __init__(
        self,
        title: str,
        description: str,
        tokens: Tokens,
        commands: Idempotency,
        limit: Limit | None = None,
        allowance: Allowance | None = None,
        verify_guest: VerifyGuest | None = None,
        open_texts: Callable[[bytes], Awaitable[bytes]] | None = None,
        verify_key: Callable[[str], Awaitable[Caller]] | None = None,
        admission: Admission | None = None,
    ) -> None:
        """`limit` is the rate limit of each signed-in user, and of each IP address for anonymous requests. `allowance`
        is a customer's daily storage quota. `open_texts` decrypts the encrypted texts in a JSON response.
        With `admission`, customers' requests wait for their turn under overload."""
        self._admission = admission
        self._open_texts = open_texts
        self.title = title
        self.description = description
        self.endpoints: list[Bound] = []
        self.event_data: dict[str, Any] = {}  # the type of `data` for each type of event
        self.audience = tokens.audience
        self.takes_keys = verify_key is not None
        self._tokens = tokens
        self._commands = commands
        self._limit = limit
        self._verify_guest = verify_guest
        self._verify_key = verify_key
        self._allowance = allowance

    def add(self, owner: object, *, tag: str) -> None:
        """Add all endpoints that the methods of `owner` declare, in the order of the source."""
        for name, function in vars(type(owner)).items():
            declared: Endpoint | None = getattr(function, _DECLARED, None)
            if declared is not None:
                self.endpoints.append(Bound(_with_signature(declared), getattr(owner, name), tag))

    def routes(self) -> list[web.RouteDef]:
        """Return the routes of all endpoints."""
        paths = frozenset(bound.endpoint.path for bound in self.endpoints)
        routes: list[web.RouteDef] = []
        for bound in self.endpoints:
            method, path = bound.endpoint.method, _route(bound.endpoint.path, paths)
            # A stream has no HEAD: aiohttp would run the handler, and a stream never ends.
            streams = EventStream in bound.endpoint.responses.values()
            more = {"allow_head": not streams} if method == "GET" else {}
            routes.append(web.route(method, path, self._serving(bound), **more))
        return routes

    async def admit(self, request: web.Request) -> None:
        """Admit a request that is for no endpoint, with the lowest priority. Raises `Problem`."""
        await self._enter(request, Stage.SEARCH, self._count(request))

    def _count(self, request: web.Request) -> int | str | None:
        """Count a request against the rate limit, and return the client that was charged, if any. Raises `Problem`."""
        if self._limit is None or (client := limited_client(request, request[NOTES].caller_id)) is None:
            return None
        request[NOTES].limit_headers = self._limit.headers(self._limit.take(client))
        return client

    async def _enter(self, request: web.Request, stage: Stage, charged_client: int | str | None) -> None:
        try:
            if self._admission is not None:
                await self._admission.enter(request, stage)
        except Overloaded as refusal:
            if self._limit is not None and not refusal.is_greedy:
                self._limit.give_back(charged_client)
            raise

    def _serving(self, bound: Bound) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        """Return the handler that aiohttp calls. Everything that does not depend on the request is prepared here."""
        declared, handler = bound.endpoint, bound.handler
        path_readers = [
            (name, _path_reader(name, kind, creates=declared.creates)) for name, kind in declared.parameters.items()
        ]
        read_query = _query_reader(declared.query) if declared.query is not None else None
        body_reader = BodyReader(declared.body) if declared.body is not None else None
        uploads = UploadReader(declared.upload) if declared.upload is not None else None
        all_problems = declared.all_problems
        allowance, needs_match = self._allowance, declared.condition is Condition.REQUIRED
        is_write, has_condition = declared.method != "GET", declared.condition is not Condition.NONE
        adds = allowance is not None and declared.method not in ("GET", "DELETE")
        target, admission = _target_of(declared.path), self._admission
        stage = admission.stage_of(declared) if admission is not None else Stage.PAGE
        is_limited = stage.is_rate_limited and not declared.signed

        async def parse_input(request: web.Request, raw: bytes, arguments: dict[str, Any]) -> RequestBody | None:
            """Validate the query and body and add them to `arguments`. Return the JSON body, if any."""
            if read_query is not None:
                arguments["query"] = read_query(request)
            elif request.query_string:
                raise _unknown_parameters(request)
            body = None
            if body_reader is not None:
                body = arguments["body"] = body_reader.decode(raw)
            elif uploads is not None:
                arguments["body"] = await uploads.read(request)
            elif request.can_read_body and not declared.signed:
                raise Problem("malformed_request", "This request takes no body; send it without one")
            return body

        async def check_and_handle(request: web.Request) -> web.StreamResponse:
            call = Call(request, allowance)
            call._caller = await self._authenticate(request, declared)
            if call._caller is not None:
                request[NOTES].caller_id = call._caller.user_id
            client = self._count(request) if is_limited else None
            self._authorise(call, declared)
            if is_write:
                reject_conditions(request, checks_etags=has_condition)
            arguments = {name: read(request.match_info[name]) for name, read in path_readers} if path_readers else {}
            if call._caller is not None and call._caller.is_staff:
                call.staff_if_any = self._staff_request(request, call._caller, declared, _filled(target, arguments))
            raw = await body_reader.read(request) if body_reader is not None else b""  # a slow sender holds no slot
            if declared.signed:
                await self._throttle_forgeries(request)
            elif call.staff_if_any is None:
                await self._enter(request, stage, client)
            body = await parse_input(request, raw, arguments)
            if needs_match:
                require_match(request)
            if adds and call._caller is not None:
                call.count_change(call._caller.user_id, call._caller.role)
            if declared.idempotent:
                call._command = self._idempotent_request(call, declared, arguments, body)
            result = await handler(call, **arguments)
            if not isinstance(result, Response):
                return result
            if allowance is not None and not result.is_repeated:
                call.count_bytes(len(result.body))
            return command_response(result)

        async def watched(request: web.Request) -> web.StreamResponse:
            try:
                response = await check_and_handle(request)
                body = getattr(response, "body", None)
                if isinstance(body, bytes) and SEALED_TEXT in body:
                    await self._decrypt(response, body, declared)
                return response
            except Problem as problem:
                if problem.code not in all_problems:  # then the OpenAPI document is wrong
                    log.error("undeclared problem", code=problem.code, method=declared.method, path=declared.path)
                if declared.signed:
                    self._count_guess(request)
                raise

        return watched if uploads is None else uploads.around(watched)

    async def _authenticate(self, request: web.Request, declared: Endpoint) -> Caller | None:
        """Return the caller, or None if the request is anonymous. Raises `Problem`."""
        if declared.access is not Access.ANYONE or (declared.reads_token and AUTHORIZATION in request.headers):
            return self._tokens.known(request.headers.get(AUTHORIZATION)) or await self._caller(request, declared)
        if declared.scope is not None and bearer_token(request).startswith(API_KEY_START):
            return await self._caller(request, declared)
        return None

    def _authorise(self, call: Call, declared: Endpoint) -> None:
        """Check the caller's scopes and role, and that the sign-in is recent if required. Raises `Problem`."""
        if call._caller is not None and call._caller.api_key and declared.scope not in call._caller.scopes:
            if declared.access is not Access.ANYONE or declared.checks_token:
                needed = f"an API key with the scope {declared.scope}" if declared.scope else "a user, not a key"
                raise Problem("forbidden", f"This needs {needed}")
            call._caller = None  # it sees what everybody sees
        roles = _ROLES.get(declared.access)
        if roles is not None and call.caller.role not in roles:
            raise Problem("forbidden", f"This is for {declared.access}")
        if declared.grants_access:
            self._tokens.check_recent_sign_in(call.caller)

    def _staff_request(self, request: web.Request, caller: Caller, declared: Endpoint, target: str) -> StaffRequest:
        return StaffRequest(
            self._tokens.ended.service,
            caller.user_id,
            caller.session_id,
            int(caller.issued_s),
            declared.handler.__name__,
            target,
            origin_of(request),
            caller.api_key,
            declared.grants_access,
        )

    async def _throttle_forgeries(self, request: web.Request) -> None:
        """Give a signed request the lowest priority if its address has exhausted the rate limit."""
        if self._limit is not None and self._limit.wait_s(limited_client(request)):
            await read_body(request)
            await self._enter(request, Stage.SEARCH, None)

    def _idempotent_request(
        self, call: Call, declared: Endpoint, arguments: dict[str, Any], body: RequestBody | None
    ) -> IdempotentRequest:
        """Build the command, whose idempotency key is scoped to the user, method and path. Raises `Problem`."""
        request = call.request
        is_public = declared.access is Access.ANYONE
        path = _filled(declared.path, arguments) if declared.parameters else declared.path
        user_id = 0 if is_public else call.caller.user_id
        scope = f"{user_id} {request.method} {path} {_key_of(request, is_shared=is_public)}"
        command = self._commands.new(scope, body, request.path, request[NOTES].request_id, call.staff_if_any)
        if declared.condition is not Condition.NONE and is_conditional(request):
            command.check_match = partial(check_tags, request)
        return command

    async def _decrypt(self, response: web.StreamResponse, body: bytes, declared: Endpoint) -> None:
        """Decrypt the texts in a response. Raises `KvError`, or `Problem` `outcome_unknown` after a command."""
        if self._open_texts is not None and isinstance(response, web.Response) and "json" in response.content_type:
            try:
                response.body = await self._open_texts(body)
            except kvstore.KvError:
                if not declared.idempotent:
                    raise
                # The usual response to a failed read would say that nothing has changed.
                raise Problem("outcome_unknown", "Send the request again, with the same Idempotency-Key") from None

    async def _caller(self, request: web.Request, declared: Endpoint) -> Caller:
        header, token = request.headers.get(AUTHORIZATION), bearer_token(request)
        try:
            if token.startswith(API_KEY_START) and self._verify_key is not None:
                return await self._verify_key(token)
            if not (token.startswith(GUEST_TOKEN_START) and declared.takes_guests and self._verify_guest is not None):
                return await self._tokens.verify(header)
            guest, order_id = await self._verify_guest(token)
            if request.match_info["id"] != str(order_id):
                raise _nothing_there()
            return guest
        except Problem:
            self._count_guess(request)
            raise

    def _count_guess(self, request: web.Request) -> None:
        """Count a wrong token or signature against the rate limit of its address. Raises `Problem`."""
        if self._limit is not None:
            self._limit.take(counted_client(request))


def bearer_token(request: web.Request) -> str:
    """Return the token in the Authorization header, or an empty text."""
    scheme, _, token = request.headers.get(AUTHORIZATION, "").partition(" ")
    return token if scheme.lower() == "bearer" else ""


def _key_of(request: web.Request, *, is_shared: bool) -> str:
    """Return the request's idempotency key. Raises `Problem`.

    Neither a key nor a path contains a space, so joining them with one is unambiguous. `is_shared` means that all
    anonymous callers share one namespace of keys.
    """
    key = request.headers.get("Idempotency-Key")
    if key is None:
        detail = "Send an Idempotency-Key header: a new random value for each new request"
        raise Problem("idempotency_key_required", detail)
    if not _KEY.match(key):
        raise Problem("invalid_idempotency_key", "An Idempotency-Key is 1 to 255 visible ASCII characters")
    if is_shared and len(key) < SHARED_KEY_CHARS_MIN:
        detail = f"Without an account, an Idempotency-Key needs at least {SHARED_KEY_CHARS_MIN} random characters"
        raise Problem("invalid_idempotency_key", detail)
    return key


_KEY: Final = re.compile(r"\A[!-~]{1,255}\Z")  # other APIs also allow 255 characters
SHARED_KEY_CHARS_MIN: Final = 16  # whoever guesses the key and the body gets the response
_ROLES: Final = {Access.STAFF: (Role.STAFF, Role.ADMIN), Access.ADMIN: (Role.ADMIN,)}
_IN_PATH: Final = re.compile(r"\{([a-z_]+)\}")
_TARGET: Final = re.compile(r"/(?:v1/)?([a-z-]+(?:/\{[a-z_]+\})+)")


def _target_of(path: str) -> str:
    """Return the part of a declared path that identifies the resource: `orders/{id}` for `/v1/orders/{id}/refunds`. It
    is empty if the path names none."""
    found = _TARGET.match(path)
    return found[1] if found is not None else ""


def _filled(path: str, arguments: dict[str, Any]) -> str:
    """Return a declared path with its parameters. A space or a slash in a parameter is percent-encoded."""
    return path.format(**{name: quote(one, safe="") if type(one) is str else one for name, one in arguments.items()})


def _with_signature(declared: Endpoint) -> Endpoint:
    """Fill in what the handler's arguments say: path parameters, query and body."""
    hints, names = _signature(declared.handler)
    in_path = _IN_PATH.findall(declared.path)
    assert set(names) - {"body", "query"} == set(in_path), f"{declared.path} does not fit {names}"
    assert inspect.getdoc(declared.handler), f"{declared.method} {declared.path} has no description"
    assert (hints.get("body") is bytes) == (declared.upload is not None), f"{declared.path}: an upload is `body: bytes`"
    return msgspec.structs.replace(
        declared,
        parameters={name: hints[name] for name in in_path},
        query=hints.get("query"),
        body=hints.get("body") if declared.upload is None else None,
    )


@cache
def _signature(handler: Handler) -> tuple[dict[str, Any], list[str]]:
    """Return the types of a handler's arguments, and their names without `self` and `call`."""
    return get_type_hints(handler, include_extras=True), list(inspect.signature(handler).parameters)[2:]


@cache
def _route(path: str, paths: frozenset[str]) -> str:
    """Return the path in the router's form. A parameter does not match a word that another path has in its place:
    `/things/{id}` must not match `/things/recent`."""
    parts = path.split("/")
    spelt: dict[int, set[str]] = {}
    for other in paths:
        others = other.split("/")
        differ = [at for at, part in enumerate(parts) if len(others) == len(parts) and part != others[at]]
        if len(differ) == 1 and _IN_PATH.fullmatch(parts[differ[0]]) and not _IN_PATH.fullmatch(others[differ[0]]):
            spelt.setdefault(differ[0], set()).add(re.escape(others[differ[0]]))
    for at, words in spelt.items():
        parts[at] = f"{{{parts[at][1:-1]}:(?!(?:{'|'.join(sorted(words))})(?:/|$))[^/]+}}"
    # Without a pattern of its own, a parameter would match no braces. Names that a shop chooses may have some.
    return "/".join(f"{part[:-1]}:[^/]+}}" if part in ("{sku}", "{handle}") else part for part in parts)


def _rule_of(kind: Any) -> str:
    """Return the description of a parameter's type, or an empty text."""
    described = (one.description for one in getattr(kind, "__metadata__", ()) if isinstance(one, Meta))
    return next(filter(None, described), "")


def _path_reader(name: str, kind: Any, *, creates: bool) -> Callable[[str], Any]:
    """Return a function that parses a path parameter. A malformed value gives 404, because no resource has that name.
    If the request would create the resource (`creates`), it gives 400 with the naming rule."""
    rule = _rule_of(kind)
    if kind == Id:

        def read_id(text: str) -> int:
            value = parse_id(text)
            if value is None:
                raise _nothing_there()
            return value

        return read_id

    def read(text: str) -> Any:
        try:
            return msgspec.convert(text, kind, strict=False)
        except msgspec.ValidationError:
            if not creates:
                raise _nothing_there(rule) from None
            raise parameter_problem(name, "invalid_value", rule or "This cannot be a name", "path") from None

    return read


def _nothing_there(rule: str = "") -> Problem:
    return Problem("not_found", f"There is nothing with this name, or you may not read it. {rule}".rstrip())


@cache
def _query_reader(kind: type[Query]) -> Callable[[web.Request], Query]:
    has_default = not any(field.required for field in msgspec.structs.fields(kind))

    def read(request: web.Request) -> Query:
        if has_default and not request.query_string:
            return kind()
        given = request.query
        if len(given) != len(set(given)):
            raise Problem("invalid_parameter", "Each parameter may be sent once")
        try:
            return msgspec.convert(dict(given), kind, strict=False)
        except msgspec.ValidationError as error:
            field = field_error(str(error), "query")
            raise Problem("invalid_parameter", f"{field.pointer}: {field.message}", errors=(field,)) from None

    return read


def _unknown_parameters(request: web.Request) -> Problem:
    name = next(iter(request.query), "")
    return Problem("malformed_request", f"There is no parameter {name[:100]} here")
