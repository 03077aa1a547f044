"""The error responses of the services: RFC 9457 bodies, each with a stable code.

Code below a handler raises `Problem(code, detail)`. The application (`shared/serving/app.py`) turns it into the
response. `PROBLEMS` lists all codes; no other code can be raised. `retryable` tells a program that the same request may
succeed if it is retried later, unchanged.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec
from msgspec import Struct


class Kind(NamedTuple):
    """The HTTP status and the title that all problems of one code share."""

    status: int
    title: str
    retryable: bool = False


PROBLEMS: dict[str, Kind] = {
    # the request itself
    "malformed_request": Kind(400, "The request is malformed"),
    "malformed_json": Kind(400, "The body is not JSON"),
    "invalid_body": Kind(422, "The body is not valid"),
    "unusable_value": Kind(422, "A field has the documented form, but its value cannot be used"),
    "invalid_parameter": Kind(400, "A parameter is not valid"),
    "unsupported_media_type": Kind(415, "The body must be application/json"),
    "body_too_large": Kind(413, "The body is too large"),
    "body_timeout": Kind(408, "The body took too long to arrive", retryable=True),
    "not_found": Kind(404, "There is no such resource"),
    "method_not_allowed": Kind(405, "This resource does not support the method"),
    "precondition_failed": Kind(412, "The record has changed since you read it"),
    "precondition_required": Kind(428, "An If-Match header is required"),
    "precondition_unsupported": Kind(400, "This endpoint cannot check the condition"),
    "rate_limited": Kind(429, "You sent too many requests", retryable=True),
    "too_many_streams": Kind(429, "You have too many open streams", retryable=True),
    # authentication and roles
    "authentication_required": Kind(401, "Sign in first"),
    "invalid_token": Kind(401, "The access token is not valid"),
    "token_expired": Kind(401, "The access token has expired"),
    "sign_in_too_old": Kind(401, "This needs a recent sign-in"),
    "keys_unavailable": Kind(503, "The access token cannot be verified now", retryable=True),
    "wrong_credentials": Kind(401, "Email or password is wrong"),
    "code_required": Kind(403, "This account needs a code of its second factor"),
    "wrong_code": Kind(403, "The code of the second factor is wrong"),
    "forbidden": Kind(403, "Your role may not do this"),
    "origin_not_allowed": Kind(403, "Pages of this origin may not call the service"),
    "invalid_refresh_token": Kind(401, "The refresh token is not valid"),
    "refresh_token_reused": Kind(401, "The refresh token was used before, so its session is revoked"),
    "sign_in_throttled": Kind(429, "Too many attempts with a password or a code", retryable=True),
    "registration_throttled": Kind(429, "Too many registrations from your address", retryable=True),
    "mail_throttled": Kind(429, "Too many emails were requested", retryable=True),
    # accounts
    "email_taken": Kind(409, "An account with this email exists already"),
    "common_password": Kind(422, "This password is too easy to guess"),
    "wrong_password": Kind(403, "The password is wrong"),
    "no_enrolment": Kind(409, "This session is not enrolling a second factor"),
    "own_account": Kind(409, "Another admin has to do this"),
    "account_blocked": Kind(403, "This account is blocked"),
    "email_not_confirmed": Kind(409, "The account's email is not confirmed"),
    "invalid_mail_token": Kind(422, "The token from the email is wrong or has expired"),
    "too_many_addresses": Kind(409, "The account has too many addresses"),
    "last_admin": Kind(409, "This account is the last admin"),
    "admin_account": Kind(409, "This account is an admin"),
    # idempotency
    "idempotency_key_required": Kind(400, "An Idempotency-Key header is required"),
    "invalid_idempotency_key": Kind(400, "The Idempotency-Key header is not valid"),
    "idempotency_key_reused": Kind(422, "This Idempotency-Key was used for another request"),
    # products, stock, orders
    "unknown_product": Kind(422, "There is no such product"),
    "invalid_file": Kind(422, "The file cannot be read as a list of products"),
    "import_running": Kind(409, "Another import is running"),
    "invalid_picture": Kind(422, "The file cannot be used as an image"),
    "product_unavailable": Kind(409, "This product is not for sale"),
    "product_changed": Kind(409, "The product has changed"),
    "sku_taken": Kind(409, "Another product has this SKU"),
    "handle_taken": Kind(409, "Another product has this handle"),
    "product_has_options": Kind(409, "This product has options, so it is changed as a whole"),
    "product_too_large": Kind(422, "The product, or its change, is too large"),
    "category_taken": Kind(409, "There is a category with this name at this place"),
    "category_not_empty": Kind(409, "There are categories below this one"),
    "too_many_categories": Kind(409, "There would be too many categories, or too many levels"),
    "insufficient_stock": Kind(409, "There is not enough stock"),
    "too_many_pieces": Kind(422, "The quantity is above the limit for one order"),
    "unpaid_limit": Kind(409, "Your unpaid orders have reached the limit of a product"),
    "stock_changed": Kind(409, "The stock has changed since it was counted"),
    "stock_too_large": Kind(422, "The stock would be too large"),
    "mixed_currencies": Kind(422, "All products of an order must have the same currency"),
    "total_too_large": Kind(422, "The total is too large"),
    "country_not_served": Kind(409, "The shop does not deliver to this country"),
    "country_fixed": Kind(409, "The order was priced for another country"),
    "no_tax_rate": Kind(409, "The shop has no tax rate for this product in this country"),
    "no_shipping_rate": Kind(409, "The shop has no shipping rate for this order"),
    "shipping_method_unavailable": Kind(409, "This shipping method is not available for this order"),
    "coupon_unknown": Kind(422, "There is no such coupon"),
    "coupon_expired": Kind(409, "The coupon has expired"),
    "coupon_used_up": Kind(409, "The coupon is used up"),
    "coupon_not_applicable": Kind(409, "The coupon is not for this order"),
    "coupon_needs_account": Kind(409, "The coupon is not for guests"),
    "coupon_throttled": Kind(429, "You tried too many wrong coupon codes", retryable=True),
    "too_many_reissues": Kind(409, "The invoice was issued again too often"),
    "no_e_invoice": Kind(409, "EN 16931 has no XML for this document"),
    "documents_waiting": Kind(409, "Some documents of this period have no number yet"),
    "limit_below_uses": Kind(409, "The coupon was used more often than this limit"),
    "cart_ordered": Kind(409, "The cart was ordered already"),
    "cart_changed": Kind(409, "The cart has changed"),
    "cart_empty": Kind(409, "The cart is empty"),
    "too_many_carts": Kind(409, "You have too many carts"),
    "too_many_lines": Kind(409, "The cart has too many products"),
    "order_state": Kind(409, "The order's state does not allow this"),
    "not_in_order": Kind(422, "The order does not have this product, or has fewer units of it"),
    "total_changed": Kind(409, "The total has changed"),
    "amount_not_due": Kind(409, "Another amount is due"),
    "payment_in_progress": Kind(409, "Another payment of this order is in progress"),
    "too_many_payments": Kind(409, "The order has too many payment attempts"),
    "too_many_declines": Kind(429, "Too many cards were declined", retryable=True),
    "email_not_verified": Kind(403, "This payment method needs a verified email"),
    "payment_needs_account": Kind(403, "This payment method is not for guests"),
    "refund_amount_required": Kind(409, "An earlier refund may cover these units"),
    "refund_outstanding": Kind(409, "The shop still owes an earlier refund of this order"),
    "too_many_pages": Kind(409, "The shop has too many pages"),
    "too_many_refunds": Kind(409, "The order has too many refunds"),
    "too_many_withdrawals": Kind(409, "The order has too many partial withdrawals"),
    "too_many_notes": Kind(409, "The order has too many notes"),
    "customer_erased": Kind(409, "The account of the order's customer is erased"),
    "amount_too_large": Kind(422, "The amount is too large"),
    "amount_too_small": Kind(422, "The amount is too small for this payment method"),
    "payment_method_unavailable": Kind(422, "This payment method is not available"),
    "provider_unavailable": Kind(503, "The payment provider is not available now", retryable=True),
    "order_in_doubt": Kind(409, "The shop is checking this order after a restore"),
    "restore_changed": Kind(409, "This restore does not wait for a confirmation"),
    "order_held": Kind(409, "The order is on hold"),
    "not_paid": Kind(409, "The order is not paid"),
    "no_delivery_address": Kind(409, "The order has no delivery address"),
    "invalid_webhook": Kind(400, "The webhook is not valid"),
    "events_missing": Kind(409, "Earlier events are missing"),
    # events
    "cursor_expired": Kind(410, "Events after your cursor are no longer kept"),
    "cursor_unknown": Kind(410, "The service does not have the event of your cursor"),
    "too_many_api_keys": Kind(409, "There are too many API keys"),
    "too_many_subscriptions": Kind(409, "There are too many subscriptions"),
    "no_webhooks": Kind(409, "The subscription has no URL"),
    # the service and its store
    "internal": Kind(500, "The service has an internal error"),
    "overloaded": Kind(503, "The service has too many requests at once", retryable=True),
    "shutting_down": Kind(503, "This process is shutting down", retryable=True),
    "store_unavailable": Kind(503, "The store is not available now", retryable=True),
    "search_not_ready": Kind(503, "The search for products is not ready yet", retryable=True),
    "store_full": Kind(503, "The store is full", retryable=True),
    "contended": Kind(503, "Other requests kept changing the same record", retryable=True),
    "outcome_unknown": Kind(503, "The request may or may not have taken effect", retryable=True),
}


# A command's refusal is stored for a day (`shared/store/idempotency.py`). With three errors, its record has at most
# about 1 KiB, however long the request was. So a customer cannot fill the store with refused orders of many lines.
# Three are enough to see what is wrong; a cart shows the problem of each line.
ERRORS_MAX: Final = 3


class FieldError(Struct, frozen=True, gc=False, rename={"place": "in"}):
    """One mistake in a request. `in` says where it is: in the body, the query or the path. `pointer` is a JSON pointer
    (RFC 6901) to the field or parameter, for example `/limit`. An empty pointer means the whole body."""

    pointer: str
    code: str
    message: str
    place: Literal["body", "query", "path"] = "body"


class ProblemBody(Struct, frozen=True):
    type: str
    title: str
    status: int
    detail: str
    instance: str
    code: str
    request_id: str
    retryable: bool
    errors: tuple[FieldError, ...] = ()


class Problem(Exception):
    """An error that ends a request with a problem body. `code` must be one of `PROBLEMS`. `detail` is for people. Of
    `errors`, the first `ERRORS_MAX` are told. If `is_kept` is false, an idempotent command does not store this problem
    as its response (`shared/store/idempotency.py`)."""

    def __init__(
        self,
        code: str,
        detail: str,
        *,
        errors: tuple[FieldError, ...] = (),
        headers: dict[str, str] | None = None,
        retryable: bool | None = None,
        is_kept: bool = True,
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.kind = PROBLEMS[code]
        self.detail = detail
        self.errors = errors[:ERRORS_MAX]
        self.headers = headers
        self.retryable = self.kind.retryable if retryable is None else retryable
        self.is_kept = is_kept

    def body(self, instance: str, request_id: str) -> bytes:
        """Return the problem as JSON. `instance` is the path of the request."""
        return msgspec.json.encode(
            ProblemBody(
                f"/problems/{self.code}",
                self.kind.title,
                self.kind.status,
                self.detail,
                instance,
                self.code,
                request_id,
                self.retryable,
                self.errors,
            )
        )


class ProblemType(Struct, frozen=True):
    """The response of `GET /problems/{code}`. The `type` of each problem is such an address."""

    code: str
    title: str
    status: int
    retryable: bool


def field_problem(pointer: str, code: str, message: str, *, problem: str = "invalid_body") -> Problem:
    """Return a problem with one field of the body."""
    return Problem(problem, message, errors=(FieldError(pointer, code, message),))


def unusable_value(pointer: str, code: str, message: str) -> Problem:
    """Return a problem with a field that breaks a rule from outside the API document, such as a rule of a payment
    provider or of a country's post. The endpoint has to declare `unusable_value`."""
    return field_problem(pointer, code, message, problem="unusable_value")


def parameter_problem(name: str, code: str, message: str, place: Literal["query", "path"] = "query") -> Problem:
    """Return a problem with one parameter."""
    return Problem("invalid_parameter", message, errors=(FieldError(f"/{name}", code, message, place),))
