"""Declarative endpoints. One decorator defines the route, the request validation and the OpenAPI operation:

    class Orders:
        @post("/v1/orders", {201: OrderBody}, access=Access.SIGNED_IN, idempotent=True, problems=("unknown_product",))
        async def place(self, call: Call, body: OrderInput) -> web.Response:
            "Place an order. The docstring is the description."

    api = Api("orders", "…", tokens, commands)
    api.add(Orders(…), tag="Orders")
    app.add_routes(api.routes())

Handler arguments are injected by name: `body` is a `RequestBody`, `query` is a `Query`, and the rest are path
parameters. A handler returns an aiohttp response, or a `Response` if it runs an idempotent command
(`shared/store/idempotency.py`). See `uploads.py` for non-JSON bodies.

Authentication, rate limiting, admission control and validation all run before the handler. Validation errors identify
the offending field. A malformed path parameter, as in `GET /v1/orders/abc`, results in 404, or in 400 if the request
would create the resource.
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
from kvstore.unstable import max_staleness
from services.shared.api.etags import check_tags, is_conditional, reject_conditions, require_match
from services.shared.api.uploads import Upload, UploadReader
from services.shared.auth.tokens import API_KEY_PREFIX, GUEST_TOKEN_PREFIX, Caller, Role, Scope, Tokens
from services.shared.http.admission import Overloaded, Stage
from services.shared.http.bodies import BodyReader, RequestBody, field_error
from services.shared.http.client_addresses import client_address, client_bucket, origin_of, rate_limit_key
from services.shared.http.in_flight import read_body
from services.shared.http.limits import Allowance, Limit
from services.shared.http.responses import CONTEXT, command_response
from services.shared.problems import PROBLEMS, Problem, parameter_problem
from services.shared.store.audit_log import StaffRequest
from services.shared.store.idempotency import Idempotency, IdempotentRequest, Response
from services.shared.store.ids import Id, parse_id
from services.shared.store.records import STALENESS_MAX_S
from services.shared.store.sealing import SEALED_STRING_PREFIX

log = structlog.get_logger("services")

Handler = Callable[..., Awaitable[web.StreamResponse | Response]]
H = TypeVar("H", bound=Handler)
_RequestHandler = Callable[[web.Request], Awaitable[web.StreamResponse]]
# Maps each status code to its body type: a struct, a tuple of alternative structs, a `Media`, or None for no body.
Responses = dict[int, Any]
# Verifies a guest token, and returns the guest and the id of their order. Raises `Problem`.
VerifyGuest = Callable[[str], Awaitable[tuple[Caller, int]]]


class Access(StrEnum):
    """Who may call an endpoint. Handlers must still check that the caller owns the record."""

    ANYONE = "anyone"
    SIGNED_IN = "signed in"
    STAFF = "staff"
    ADMIN = "admin"


class Condition(StrEnum):
    """How a write treats `If-Match`: unsupported (400 unless `*`), optional, or required (428 if absent)."""

    NONE = "none"
    OPTIONAL = "optional"
    REQUIRED = "required"


class EventStream:
    """Use as a body type to declare a stream of server-sent events."""


class Query(Struct, frozen=True, forbid_unknown_fields=True):
    """Base class for query strings, with one field per parameter."""


class Endpoint(Struct, frozen=True, kw_only=True):
    """An endpoint declaration.

    - `scope`: API keys with this scope may call the endpoint as staff. If None, API keys confer no permissions.
    - `extra_scope`: API keys need this scope in addition to `scope`.
    - `grants_access`: the request creates access that outlives the session, such as an API key. In case the session was
      stolen, the admin must have signed in recently. This applies to retries too, because the stored response may
      contain a secret. The rejection is not stored, so the same idempotency key works after signing in again.
    - `problems`: the error codes that the handler itself may raise.
    - `reads_token`: if false, access tokens are ignored. Used for requests such as sign-in, where clients may still be
      sending an expired token.
    - `checks_token`: a bearer token is required, but the handler verifies it, because it may not be an access token.
    - `signed`: the request is authenticated by a signature over its body, which the handler reads and verifies. Only
      rejected requests count against the IP address's rate limit.
    - `allows_stale`: for an anonymous request, the handler reads from a replica, and may miss the writes of the last
      `STALENESS_MAX_S`. Use it only for data that is displayed, and fill shared caches under `max_staleness(0)`.
    - `upload`: the body is a file instead of JSON, and is passed to the handler as bytes.
    """

    method: str
    path: str
    responses: Responses
    handler: Handler
    access: Access = Access.ANYONE
    scope: Scope | None = None
    extra_scope: Scope | None = None
    grants_access: bool = False
    reads_token: bool = True
    checks_token: bool = False
    signed: bool = False
    allows_stale: bool = False
    idempotent: bool = False
    condition: Condition = Condition.NONE
    problems: tuple[str, ...] = ()
    upload: Upload | None = None
    # Derived from the handler's signature.
    parameters: dict[str, Any] = {}
    query: type[Query] | None = None
    body: type[RequestBody] | None = None

    def __post_init__(self) -> None:
        path = self.path
        is_public = self.access is Access.ANYONE
        unknown = [code for code in self.problems if code not in PROBLEMS]
        assert not unknown, f"{self.method} {path} declares unknown problem codes: {unknown}"
        assert self.reads_token or is_public, f"{path} requires authentication, so it must set `reads_token`"
        assert not self.signed or (is_public and not self.reads_token), (
            f"{path} cannot use both a signature and a token"
        )
        assert not (self.idempotent and is_public and self.reads_token), (
            "a public idempotent endpoint cannot read tokens"
        )
        assert not self.allows_stale or (is_public and self.method == "GET"), f"{path}: only public reads may be stale"
        assert not self.grants_access or self.access is Access.ADMIN, f"{path}: only admins may grant access"
        assert not self.creates or self.condition is not Condition.NONE, f"{path} must support `If-Match: *`"
        assert self.upload is None or self.access in _ALLOWED_ROLES, f"{path}: uploads must be restricted to staff"
        assert self.upload is None or not self.idempotent, f"{path}: uploads cannot be idempotent commands"

    @property
    def scopes(self) -> list[Scope]:
        """The scopes that an API key needs. Empty if the endpoint accepts no keys."""
        return [scope for scope in (self.scope, self.extra_scope) if scope is not None]

    def accepts_key(self, key: Caller) -> bool:
        return self.scope is not None and all(scope in key.scopes for scope in self.scopes)

    @property
    def creates(self) -> bool:
        """Whether the endpoint may create the resource in its path."""
        return self.method == "PUT" and 201 in self.responses

    @property
    def accepts_guests(self) -> bool:
        """Whether a guest token is accepted. It is valid only for the order in the path."""
        return self.access is Access.SIGNED_IN and f"{self.path}/".startswith("/v1/orders/{id}/")

    @property
    def all_problems(self) -> frozenset[str]:
        """All error codes that the handler or the preceding checks may raise."""
        codes = {*self.problems, *_COMMON_PROBLEMS}
        if self.reads_token:
            codes |= _TOKEN_PROBLEMS
        if self.access is not Access.ANYONE:
            codes |= {"authentication_required", "forbidden"}
        if self.grants_access:
            codes.add("sign_in_too_old")
        if self.parameters:
            codes.add("not_found")
        if self.query is not None or self.creates:
            codes.add("invalid_parameter")
        if self.body is not None:
            codes |= _BODY_PROBLEMS
        if self.upload is not None:
            codes |= _UPLOAD_PROBLEMS
        if self.idempotent:
            codes |= _IDEMPOTENCY_PROBLEMS
        if self.method != "GET":
            codes.add("precondition_unsupported")
        if self.condition is not Condition.NONE:
            codes |= {"malformed_request", "precondition_failed"}
        if self.condition is Condition.REQUIRED:
            codes.add("precondition_required")
        return frozenset(codes)


_COMMON_PROBLEMS: Final = frozenset(
    {"internal", "malformed_request", "overloaded", "rate_limited", "shutting_down", "store_unavailable",
     "store_full", "outcome_unknown", "contended"}
)  # fmt: skip
_TOKEN_PROBLEMS: Final = frozenset({"invalid_token", "token_expired", "keys_unavailable"})
_UPLOAD_PROBLEMS: Final = frozenset({"unsupported_media_type", "body_too_large", "body_timeout"})
_BODY_PROBLEMS: Final = _UPLOAD_PROBLEMS | {"malformed_json", "invalid_body"}
_IDEMPOTENCY_PROBLEMS: Final = frozenset(
    {"idempotency_key_required", "invalid_idempotency_key", "idempotency_key_reused"}
)


class Call:
    """An authenticated and validated request."""

    __slots__ = ("_allowance", "_caller", "_charged_user_id", "_command", "request", "staff_if_any")

    def __init__(self, request: web.Request, allowance: Allowance | None = None) -> None:
        self.request = request
        self._allowance = allowance
        self._charged_user_id = 0
        self._caller: Caller | None = None
        self._command: IdempotentRequest | None = None
        self.staff_if_any: StaffRequest | None = None
        """The audit context of a staff request. None for customers and anonymous callers."""

    @property
    def caller(self) -> Caller:
        """The signed-in user. Not for endpoints with `Access.ANYONE`."""
        assert self._caller is not None
        return self._caller

    @property
    def caller_if_any(self) -> Caller | None:
        return self._caller

    @property
    def staff(self) -> StaffRequest:
        """The audit context. Available only if the caller is staff or an admin."""
        assert self.staff_if_any is not None
        return self.staff_if_any

    @property
    def command(self) -> IdempotentRequest:
        """The request as an idempotent command. Only for endpoints that are declared `idempotent`."""
        assert self._command is not None
        return self._command

    def charge_write(self, user_id: int, role: Role) -> None:
        """Charge a write to the customer's daily storage quota. Raises `Problem` `rate_limited` if it is exhausted.

        Called automatically for authenticated requests other than GET and DELETE. Any other handler that stores data
        permanently must call it explicitly.
        """
        if self._allowance is not None and role is Role.CUSTOMER:
            self._allowance.take(user_id, client_address(self.request))
            self._charged_user_id = user_id

    def refund_write(self) -> None:
        if self._allowance is not None and self._charged_user_id:
            self._allowance.refund(self._charged_user_id, client_address(self.request))

    def charge_bytes(self, size_bytes: int) -> None:
        """Charge the size of a potentially large write. Command responses are charged automatically."""
        if self._allowance is not None and self._charged_user_id:
            self._allowance.add(self._charged_user_id, client_address(self.request), size_bytes)


# --- decorators -------------------------------------------------------------------------------------------------------

_ENDPOINT_ATTRIBUTE: Final = "__endpoint__"


def route(method: str, path: str, responses: Responses, **options: Any) -> Callable[[H], H]:
    """Declare the decorated method as an endpoint. `options` are passed to `Endpoint`."""

    def declare(handler: H) -> H:
        endpoint = Endpoint(method=method, path=path, responses=responses, handler=handler, **options)
        setattr(handler, _ENDPOINT_ATTRIBUTE, endpoint)
        return handler

    return declare


get = partial(route, "GET")
post = partial(route, "POST")
put = partial(route, "PUT")
patch = partial(route, "PATCH")
delete = partial(route, "DELETE")


# --- serving ----------------------------------------------------------------------------------------------------------


class Admission(Protocol):
    """A service's policy for prioritising requests under overload (`shared/http/admission.py`)."""

    def stage_of(self, endpoint: Endpoint) -> Stage:
        """Return the stage of the customer journey that an endpoint belongs to."""

    async def enter(self, request: web.Request, stage: Stage, body: bytes) -> None:
        """Wait for a slot. Raises `Overloaded`."""


class BoundEndpoint(Struct, frozen=True):
    endpoint: Endpoint
    handler: Handler
    tag: str


class Api:
    """A service's endpoints and the request pipeline that they share."""

    def __init__(
        self,
        title: str,
        description: str,
        tokens: Tokens,
        commands: Idempotency,
        limit: Limit | None = None,
        allowance: Allowance | None = None,
        verify_guest: VerifyGuest | None = None,
        decrypt_strings: Callable[[bytes], Awaitable[bytes]] | None = None,
        verify_key: Callable[[str], Awaitable[Caller]] | None = None,
        admission: Admission | None = None,
    ) -> None:
        """Create an API with no endpoints.

        `limit` is the rate limit per user, or per IP address for anonymous requests. `allowance` is the daily storage
        quota per customer. `decrypt_strings` decrypts the encrypted strings in a JSON response. `admission` queues
        customer requests under overload.
        """
        self._admission = admission
        self._decrypt_strings = decrypt_strings
        self.title = title
        self.description = description
        self.endpoints: list[BoundEndpoint] = []
        self.event_data: dict[str, Any] = {}  # event type -> type of its `data`
        self.audience = tokens.audience
        self.accepts_api_keys = verify_key is not None
        self._tokens = tokens
        self._commands = commands
        self._limit = limit
        self._verify_guest = verify_guest
        self._verify_key = verify_key
        self._allowance = allowance

    def add(self, owner: object, *, tag: str) -> None:
        """Register the endpoints declared on `owner`, in definition order."""
        for name, function in vars(type(owner)).items():
            endpoint: Endpoint | None = getattr(function, _ENDPOINT_ATTRIBUTE, None)
            if endpoint is not None:
                self.endpoints.append(BoundEndpoint(_with_signature(endpoint), getattr(owner, name), tag))

    def routes(self) -> list[web.RouteDef]:
        paths = frozenset(bound.endpoint.path for bound in self.endpoints)
        routes: list[web.RouteDef] = []
        for bound in self.endpoints:
            method, path = bound.endpoint.method, _route_pattern(bound.endpoint.path, paths)
            # Disable HEAD for streams, because aiohttp would run the handler, which never returns.
            is_stream = EventStream in bound.endpoint.responses.values()
            options = {"allow_head": not is_stream} if method == "GET" else {}
            routes.append(web.route(method, path, self._build_handler(bound), **options))
        return routes

    async def admit(self, request: web.Request) -> None:
        """Admit a request that matches no endpoint, at the lowest priority. Raises `Problem`."""
        await self._acquire_slot(request, Stage.SEARCH, self._check_rate_limit(request))

    def _check_rate_limit(self, request: web.Request) -> int | str | None:
        """Count a request against the rate limit, and return the client that was charged, if any. Raises `Problem`."""
        if self._limit is None or (client := rate_limit_key(request, request[CONTEXT].caller_id)) is None:
            return None
        request[CONTEXT].limit_headers = self._limit.headers(self._limit.take(client))
        return client

    async def _acquire_slot(
        self, request: web.Request, stage: Stage, charged_client: int | str | None, body: bytes = b""
    ) -> None:
        try:
            if self._admission is not None:
                await self._admission.enter(request, stage, body)
        except Overloaded as error:
            if self._limit is not None and not error.is_greedy:
                self._limit.refund(charged_client)
            raise

    def _build_handler(self, bound: BoundEndpoint) -> _RequestHandler:
        """Build the aiohttp handler, precomputing everything that does not depend on the request."""
        endpoint = bound.endpoint
        handler = bound.handler
        path_readers = [
            (name, _path_reader(name, param_type, creates=endpoint.creates))
            for name, param_type in endpoint.parameters.items()
        ]
        body_reader = BodyReader(endpoint.body) if endpoint.body is not None else None
        uploads = UploadReader(endpoint.upload) if endpoint.upload is not None else None
        parse_input = _input_parser(endpoint, body_reader, uploads)
        allowance = self._allowance
        requires_if_match = endpoint.condition is Condition.REQUIRED
        is_write = endpoint.method != "GET"
        has_condition = endpoint.condition is not Condition.NONE
        uses_quota = allowance is not None and endpoint.method not in ("GET", "DELETE")
        target = _audit_target(endpoint.path)
        admission = self._admission
        stage = admission.stage_of(endpoint) if admission is not None else Stage.PAGE
        is_limited = stage.is_rate_limited and not endpoint.signed

        async def dispatch(call: Call) -> web.StreamResponse:
            request = call.request
            call._caller = await self._authenticate(request, endpoint)
            if call._caller is not None:
                request[CONTEXT].caller_id = call._caller.user_id
            client = self._check_rate_limit(request) if is_limited else None
            self._authorise(call, endpoint)
            if is_write:
                reject_conditions(request, checks_etags=has_condition)
            arguments = {name: read(request.match_info[name]) for name, read in path_readers} if path_readers else {}
            if call._caller is not None and call._caller.is_staff:
                call.staff_if_any = self._staff_request(
                    request, call._caller, endpoint, _format_path(target, arguments)
                )
            # Read before admission, so that a slow sender holds no slot.
            raw_body = await body_reader.read(request) if body_reader is not None else b""
            if endpoint.signed:
                await self._throttle_forgeries(request)
            elif call.staff_if_any is None:
                await self._acquire_slot(request, stage, client, raw_body)
            body = await parse_input(request, raw_body, arguments)
            if requires_if_match:
                require_match(request)
            if uses_quota and call._caller is not None:
                call.charge_write(call._caller.user_id, call._caller.role)
            if endpoint.idempotent:
                call._command = self._idempotent_request(call, endpoint, arguments, body)
            # Check the header, because there is no `Caller` if the endpoint ignores the token or the API key.
            if endpoint.allows_stale and AUTHORIZATION not in request.headers:
                with max_staleness(STALENESS_MAX_S):
                    result = await handler(call, **arguments)
            else:
                result = await handler(call, **arguments)
            if not isinstance(result, Response):
                return result
            if allowance is not None and not result.is_replay:
                call.charge_bytes(len(result.body))
            return command_response(result)

        handle = self._wrap_dispatch(endpoint, dispatch)
        return handle if uploads is None else uploads.wrap(handle)

    def _wrap_dispatch(
        self, endpoint: Endpoint, dispatch: Callable[[Call], Awaitable[web.StreamResponse]]
    ) -> _RequestHandler:
        """Wrap `dispatch` to decrypt its responses, log undeclared problems and count rejected signed requests."""
        all_problems = endpoint.all_problems

        async def handle(request: web.Request) -> web.StreamResponse:
            call = Call(request, self._allowance)
            try:
                response = await dispatch(call)
                body = getattr(response, "body", None)
                if isinstance(body, bytes) and SEALED_STRING_PREFIX in body:
                    await self._decrypt(response, body, endpoint)
                return response
            except Problem as problem:
                if problem.code not in all_problems:  # the OpenAPI document is incomplete
                    log.error("undeclared problem", code=problem.code, method=endpoint.method, path=endpoint.path)
                if problem.code == "release_not_started":  # nothing was stored, and clients may poll for hours
                    call.refund_write()
                if endpoint.signed:
                    self._count_auth_failure(request)
                raise

        return handle

    async def _authenticate(self, request: web.Request, endpoint: Endpoint) -> Caller | None:
        if endpoint.access is not Access.ANYONE or (endpoint.reads_token and AUTHORIZATION in request.headers):
            cached = self._tokens.cached_caller(request.headers.get(AUTHORIZATION))
            return cached or await self._verify_token(request, endpoint)
        if endpoint.scope is not None and bearer_token(request).startswith(API_KEY_PREFIX):
            return await self._verify_token(request, endpoint)
        return None

    def _authorise(self, call: Call, endpoint: Endpoint) -> None:
        if call._caller is not None and call._caller.api_key and not endpoint.accepts_key(call._caller):
            if endpoint.access is not Access.ANYONE or endpoint.checks_token:
                scopes = " and ".join(f"the scope {scope}" for scope in endpoint.scopes)
                requirement = f"an API key with {scopes}" if scopes else "a signed-in user"
                raise Problem("forbidden", f"This endpoint requires {requirement}")
            call._caller = None  # treat the request as anonymous
        roles = _ALLOWED_ROLES.get(endpoint.access)
        if roles is not None and call.caller.role not in roles:
            raise Problem("forbidden", f"This endpoint requires the {endpoint.access} role")
        if endpoint.grants_access:
            self._tokens.check_recent_sign_in(call.caller)

    def _staff_request(self, request: web.Request, caller: Caller, endpoint: Endpoint, target: str) -> StaffRequest:
        return StaffRequest(
            self._tokens.ended.service,
            caller.user_id,
            caller.session_id,
            int(caller.issued_s),
            endpoint.handler.__name__,
            target,
            origin_of(request),
            caller.api_key,
            endpoint.grants_access,
        )

    async def _throttle_forgeries(self, request: web.Request) -> None:
        """Give a signed request the lowest priority if its address has exhausted the rate limit."""
        if self._limit is not None and self._limit.wait_s(rate_limit_key(request)):
            await read_body(request)
            await self._acquire_slot(request, Stage.SEARCH, None)

    def _idempotent_request(
        self, call: Call, endpoint: Endpoint, arguments: dict[str, Any], body: RequestBody | None
    ) -> IdempotentRequest:
        """Build the command, whose idempotency key is scoped to the user, method and path. Raises `Problem`."""
        request = call.request
        is_public = endpoint.access is Access.ANYONE
        path = _format_path(endpoint.path, arguments) if endpoint.parameters else endpoint.path
        user_id = 0 if is_public else call.caller.user_id
        scope = f"{user_id} {request.method} {path} {_idempotency_key(request, is_shared=is_public)}"
        command = self._commands.new(scope, body, request.path, request[CONTEXT].request_id, call.staff_if_any)
        if endpoint.condition is not Condition.NONE and is_conditional(request):
            command.check_match = partial(check_tags, request)
        return command

    async def _decrypt(self, response: web.StreamResponse, body: bytes, endpoint: Endpoint) -> None:
        """Decrypt the strings in a response. Raises `KvError`, or `Problem` `outcome_unknown` after a command."""
        if self._decrypt_strings is not None and isinstance(response, web.Response) and "json" in response.content_type:
            try:
                response.body = await self._decrypt_strings(body)
            except kvstore.KvError:
                if not endpoint.idempotent:
                    raise
                # The usual error for a failed read would wrongly claim that nothing has changed.
                raise Problem("outcome_unknown", "Retry the request with the same Idempotency-Key") from None

    async def _verify_token(self, request: web.Request, endpoint: Endpoint) -> Caller:
        header = request.headers.get(AUTHORIZATION)
        token = bearer_token(request)
        try:
            if token.startswith(API_KEY_PREFIX) and self._verify_key is not None:
                return await self._verify_key(token)
            if not (
                token.startswith(GUEST_TOKEN_PREFIX) and endpoint.accepts_guests and self._verify_guest is not None
            ):
                return await self._tokens.verify(header)
            guest, order_id = await self._verify_guest(token)
            if request.match_info["id"] != str(order_id):
                raise _not_found()
            return guest
        except Problem:
            self._count_auth_failure(request)
            raise

    def _count_auth_failure(self, request: web.Request) -> None:
        """Count an invalid token or signature against the IP address's rate limit. Raises `Problem`."""
        if self._limit is not None:
            self._limit.take(client_bucket(request))


def _input_parser(
    endpoint: Endpoint, body_reader: BodyReader[RequestBody] | None, uploads: UploadReader | None
) -> Callable[[web.Request, bytes, dict[str, Any]], Awaitable[RequestBody | None]]:
    read_query = _query_reader(endpoint.query) if endpoint.query is not None else None

    async def parse_input(request: web.Request, raw_body: bytes, arguments: dict[str, Any]) -> RequestBody | None:
        """Validate the query and body and add them to `arguments`. Return the JSON body, if any."""
        if read_query is not None:
            arguments["query"] = read_query(request)
        elif request.query_string:
            raise _unknown_parameters(request)
        body = None
        if body_reader is not None:
            body = arguments["body"] = body_reader.decode(raw_body)
        elif uploads is not None:
            arguments["body"] = await uploads.read(request)
        elif request.can_read_body and not endpoint.signed:
            raise Problem("malformed_request", "This endpoint does not accept a request body")
        return body

    return parse_input


def bearer_token(request: web.Request) -> str:
    scheme, _, token = request.headers.get(AUTHORIZATION, "").partition(" ")
    return token if scheme.lower() == "bearer" else ""


def _idempotency_key(request: web.Request, *, is_shared: bool) -> str:
    """Return the request's idempotency key. Raises `Problem`.

    Keys and paths never contain spaces, so a space is a safe separator. `is_shared` means that the key is in the
    namespace shared by all anonymous callers.
    """
    key = request.headers.get("Idempotency-Key")
    if key is None:
        detail = "Send an Idempotency-Key header with a unique random value for each new request"
        raise Problem("idempotency_key_required", detail)
    if not _KEY_PATTERN.match(key):
        raise Problem("invalid_idempotency_key", "Idempotency-Key must be 1 to 255 visible ASCII characters")
    if is_shared and len(key) < SHARED_KEY_CHARS_MIN:
        detail = f"Anonymous requests need an Idempotency-Key of at least {SHARED_KEY_CHARS_MIN} random characters"
        raise Problem("invalid_idempotency_key", detail)
    return key


_KEY_PATTERN: Final = re.compile(r"\A[!-~]{1,255}\Z")  # 255 is the customary limit
SHARED_KEY_CHARS_MIN: Final = 16  # anyone who guesses the key and the body can read the response
_ALLOWED_ROLES: Final = {Access.STAFF: (Role.STAFF, Role.ADMIN), Access.ADMIN: (Role.ADMIN,)}
_PATH_PARAMETER: Final = re.compile(r"\{([a-z_]+)\}")
_TARGET_PATTERN: Final = re.compile(r"/(?:v1/)?([a-z-]+(?:/\{[a-z_]+\})+)")


def _audit_target(path: str) -> str:
    """Return the resource part of a path template, if any: `orders/{id}` for `/v1/orders/{id}/refunds`."""
    match = _TARGET_PATTERN.match(path)
    return match[1] if match is not None else ""


def _format_path(path: str, arguments: dict[str, Any]) -> str:
    return path.format(
        **{name: quote(value, safe="") if type(value) is str else value for name, value in arguments.items()}
    )


def _with_signature(endpoint: Endpoint) -> Endpoint:
    """Fill in the path parameter, query and body types from the handler's signature."""
    hints, names = _signature(endpoint.handler)
    path_names = _PATH_PARAMETER.findall(endpoint.path)
    assert set(names) - {"body", "query"} == set(path_names), f"{endpoint.path} does not match the arguments {names}"
    assert inspect.getdoc(endpoint.handler), f"{endpoint.method} {endpoint.path} has no description"
    assert (hints.get("body") is bytes) == (endpoint.upload is not None), (
        f"{endpoint.path}: `upload` and `body: bytes` must be used together"
    )
    return msgspec.structs.replace(
        endpoint,
        parameters={name: hints[name] for name in path_names},
        query=hints.get("query"),
        body=hints.get("body") if endpoint.upload is None else None,
    )


@cache
def _signature(handler: Handler) -> tuple[dict[str, Any], list[str]]:
    """Return a handler's type hints and its argument names, excluding `self` and `call`."""
    return get_type_hints(handler, include_extras=True), list(inspect.signature(handler).parameters)[2:]


@cache
def _route_pattern(path: str, paths: frozenset[str]) -> str:
    """Convert a path template to a router pattern in which `/things/{id}` does not shadow `/things/recent`."""
    parts = path.split("/")
    literals: dict[int, set[str]] = {}
    for other in paths:
        other_parts = other.split("/")
        diffs = [
            index for index, part in enumerate(parts) if len(other_parts) == len(parts) and part != other_parts[index]
        ]
        if (
            len(diffs) == 1
            and _PATH_PARAMETER.fullmatch(parts[diffs[0]])
            and not _PATH_PARAMETER.fullmatch(other_parts[diffs[0]])
        ):
            literals.setdefault(diffs[0], set()).add(re.escape(other_parts[diffs[0]]))
    for index, words in literals.items():
        parts[index] = f"{{{parts[index][1:-1]}:(?!(?:{'|'.join(sorted(words))})(?:/|$))[^/]+}}"
    # The default pattern excludes braces, which SKUs and handles may contain.
    return "/".join(f"{part[:-1]}:[^/]+}}" if part in ("{sku}", "{handle}") else part for part in parts)


def _type_description(annotation: Any) -> str:
    descriptions = (meta.description for meta in getattr(annotation, "__metadata__", ()) if isinstance(meta, Meta))
    return next(filter(None, descriptions), "")


def _path_reader(name: str, param_type: Any, *, creates: bool) -> Callable[[str], Any]:
    format_hint = _type_description(param_type)
    if param_type == Id:

        def read_id(text: str) -> int:
            value = parse_id(text)
            if value is None:
                raise _not_found()
            return value

        return read_id

    def read(text: str) -> Any:
        try:
            return msgspec.convert(text, param_type, strict=False)
        except msgspec.ValidationError:
            if not creates:
                raise _not_found(format_hint) from None
            raise parameter_problem(name, "invalid_value", format_hint or "Invalid name", "path") from None

    return read


def _not_found(format_hint: str = "") -> Problem:
    return Problem("not_found", f"The resource does not exist, or you do not have access to it. {format_hint}".rstrip())


@cache
def _query_reader(query_type: type[Query]) -> Callable[[web.Request], Query]:
    all_optional = not any(field.required for field in msgspec.structs.fields(query_type))

    def read(request: web.Request) -> Query:
        if all_optional and not request.query_string:
            return query_type()
        params = request.query
        if len(params) != len(set(params)):
            raise Problem("invalid_parameter", "Query parameters must not be repeated")
        try:
            return msgspec.convert(dict(params), query_type, strict=False)
        except msgspec.ValidationError as error:
            field = field_error(str(error), "query")
            raise Problem("invalid_parameter", f"{field.pointer}: {field.message}", errors=(field,)) from None

    return read


def _unknown_parameters(request: web.Request) -> Problem:
    name = next(iter(request.query), "")
    return Problem("malformed_request", f"Unknown query parameter: {name[:100]}")
