"""Error responses in RFC 9457 format, each with a stable code.

Raise `Problem(code, detail)` anywhere in a request, and the middleware (`shared/serving/app.py`) turns it into a
response. The code must be in `PROBLEMS`. `retryable` means that the same request may succeed later.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec
from msgspec import Struct


class Kind(NamedTuple):
    """The attributes shared by all problems with the same code."""

    status: int
    title: str
    retryable: bool = False


PROBLEMS: dict[str, Kind] = {
    # the request itself
    "malformed_request": Kind(400, "The request is malformed"),
    "malformed_json": Kind(400, "The body is not valid JSON"),
    "invalid_body": Kind(422, "The body is not valid"),
    "unusable_value": Kind(422, "A field is well-formed, but its value cannot be used"),
    "invalid_parameter": Kind(400, "A parameter is not valid"),
    "unsupported_media_type": Kind(415, "The body must be application/json"),
    "body_too_large": Kind(413, "The body is too large"),
    "body_timeout": Kind(408, "The body took too long to arrive", retryable=True),
    "not_found": Kind(404, "The resource was not found"),
    "method_not_allowed": Kind(405, "This resource does not support the method"),
    "precondition_failed": Kind(412, "The record has changed since you read it"),
    "precondition_required": Kind(428, "An If-Match header is required"),
    "precondition_unsupported": Kind(400, "This endpoint does not support the precondition"),
    "rate_limited": Kind(429, "Too many requests", retryable=True),
    "too_many_streams": Kind(429, "You have too many open streams", retryable=True),
    # authentication and roles
    "authentication_required": Kind(401, "Authentication is required"),
    "invalid_token": Kind(401, "The access token is not valid"),
    "token_expired": Kind(401, "The access token has expired"),
    "sign_in_too_old": Kind(401, "A recent sign-in is required"),
    "keys_unavailable": Kind(503, "The access token cannot be verified right now", retryable=True),
    "wrong_credentials": Kind(401, "Incorrect email or password"),
    "code_required": Kind(403, "A two-factor authentication code is required"),
    "wrong_code": Kind(403, "The two-factor authentication code is incorrect"),
    "forbidden": Kind(403, "You do not have permission to do this"),
    "origin_not_allowed": Kind(403, "Requests from this origin are not allowed"),
    "invalid_refresh_token": Kind(401, "The refresh token is not valid"),
    "refresh_token_reused": Kind(401, "The refresh token was reused, so its session is revoked"),
    "sign_in_throttled": Kind(429, "Too many password or code attempts", retryable=True),
    "registration_throttled": Kind(429, "Too many registrations from your address", retryable=True),
    "mail_throttled": Kind(429, "Too many emails were requested", retryable=True),
    # accounts
    "email_taken": Kind(409, "An account with this email already exists"),
    "common_password": Kind(422, "This password is too easy to guess"),
    "wrong_password": Kind(403, "The password is incorrect"),
    "no_enrolment": Kind(409, "This session is not enrolling a second factor"),
    "own_account": Kind(409, "Another admin must do this"),
    "account_blocked": Kind(403, "This account is blocked"),
    "email_not_confirmed": Kind(409, "The account's email is not confirmed"),
    "invalid_mail_token": Kind(422, "The email token is invalid or has expired"),
    "too_many_addresses": Kind(409, "The account has too many addresses"),
    "last_admin": Kind(409, "This account is the last admin"),
    "admin_account": Kind(409, "This account is an admin"),
    # idempotency
    "idempotency_key_required": Kind(400, "An Idempotency-Key header is required"),
    "invalid_idempotency_key": Kind(400, "The Idempotency-Key header is not valid"),
    "idempotency_key_reused": Kind(422, "This Idempotency-Key was used for another request"),
    # products, stock, orders
    "unknown_product": Kind(422, "The product does not exist"),
    "invalid_file": Kind(422, "The file is not a valid product list"),
    "import_running": Kind(409, "Another import is running"),
    "invalid_picture": Kind(422, "The file is not a usable image"),
    "product_unavailable": Kind(409, "This product is not for sale"),
    "product_changed": Kind(409, "The product has changed"),
    "sku_taken": Kind(409, "Another product has this SKU"),
    "handle_taken": Kind(409, "Another product has this handle"),
    "product_has_options": Kind(409, "A product with options must be updated as a whole"),
    "product_too_large": Kind(422, "The product or update is too large"),
    "category_taken": Kind(409, "The parent already has a category with this name"),
    "category_not_empty": Kind(409, "The category has subcategories"),
    "too_many_categories": Kind(409, "Too many categories or nesting levels"),
    "insufficient_stock": Kind(409, "There is not enough stock"),
    "too_many_pieces": Kind(422, "The quantity exceeds the per-order limit"),
    "unpaid_limit": Kind(409, "Your unpaid orders have reached a product's limit"),
    "stock_changed": Kind(409, "The stock has changed since it was counted"),
    "stock_too_large": Kind(422, "The stock would be too large"),
    "mixed_currencies": Kind(422, "All products in an order must use the same currency"),
    "total_too_large": Kind(422, "The total is too large"),
    "country_not_served": Kind(409, "The shop does not deliver to this country"),
    "country_fixed": Kind(409, "The order was priced for another country"),
    "no_tax_rate": Kind(409, "The shop has no tax rate for this product in this country"),
    "no_shipping_rate": Kind(409, "The shop has no shipping rate for this order"),
    "shipping_method_unavailable": Kind(409, "This shipping method is not available for this order"),
    "coupon_unknown": Kind(422, "The coupon does not exist"),
    "coupon_expired": Kind(409, "The coupon has expired"),
    "coupon_used_up": Kind(409, "The coupon has reached its usage limit"),
    "coupon_not_applicable": Kind(409, "The coupon does not apply to this order"),
    "coupon_needs_account": Kind(409, "The coupon requires an account"),
    "coupon_throttled": Kind(429, "Too many invalid coupon codes", retryable=True),
    "too_many_reissues": Kind(409, "The invoice has been reissued too many times"),
    "no_e_invoice": Kind(409, "This document cannot be represented in EN 16931"),
    "documents_waiting": Kind(409, "Some documents in this period are not numbered yet"),
    "limit_below_uses": Kind(409, "The limit is below the coupon's current usage"),
    "cart_ordered": Kind(409, "The cart has already been ordered"),
    "cart_changed": Kind(409, "The cart has changed"),
    "cart_empty": Kind(409, "The cart is empty"),
    "too_many_carts": Kind(409, "You have too many carts"),
    "too_many_lines": Kind(409, "The cart has too many products"),
    "order_state": Kind(409, "The order's state does not allow this"),
    "not_in_order": Kind(422, "The order does not contain this product or quantity"),
    "total_changed": Kind(409, "The total has changed"),
    "amount_not_due": Kind(409, "The amount does not match the amount due"),
    "payment_in_progress": Kind(409, "Another payment for this order is in progress"),
    "too_many_payments": Kind(409, "The order has too many payment attempts"),
    "too_many_declines": Kind(429, "Too many cards were declined", retryable=True),
    "email_not_verified": Kind(403, "This payment method requires a verified email"),
    "payment_needs_account": Kind(403, "This payment method requires an account"),
    "refund_amount_required": Kind(409, "An earlier refund may cover these units"),
    "refund_outstanding": Kind(409, "An earlier refund for this order is still outstanding"),
    "too_many_pages": Kind(409, "The shop has too many pages"),
    "too_many_refunds": Kind(409, "The order has too many refunds"),
    "too_many_withdrawals": Kind(409, "The order has too many partial withdrawals"),
    "too_many_notes": Kind(409, "The order has too many notes"),
    "customer_erased": Kind(409, "The customer's account has been erased"),
    "amount_too_large": Kind(422, "The amount is too large"),
    "amount_too_small": Kind(422, "The amount is too small for this payment method"),
    "payment_method_unavailable": Kind(422, "This payment method is not available"),
    "provider_unavailable": Kind(503, "The payment provider is temporarily unavailable", retryable=True),
    "order_in_doubt": Kind(409, "The shop is checking this order after a restore"),
    "restore_changed": Kind(409, "This restore is not awaiting confirmation"),
    "order_held": Kind(409, "The order is on hold"),
    "not_paid": Kind(409, "The order is not paid"),
    "no_delivery_address": Kind(409, "The order has no delivery address"),
    "invalid_webhook": Kind(400, "The webhook is not valid"),
    "events_missing": Kind(409, "Earlier events are missing"),
    # events
    "cursor_expired": Kind(410, "Events after your cursor have expired"),
    "cursor_unknown": Kind(410, "The cursor refers to an unknown event"),
    "too_many_api_keys": Kind(409, "There are too many API keys"),
    "too_many_subscriptions": Kind(409, "There are too many subscriptions"),
    "no_webhooks": Kind(409, "The subscription has no URL"),
    # the service and its store
    "internal": Kind(500, "Internal server error"),
    "overloaded": Kind(503, "The service is overloaded", retryable=True),
    "shutting_down": Kind(503, "This process is shutting down", retryable=True),
    "store_unavailable": Kind(503, "The store is temporarily unavailable", retryable=True),
    "search_not_ready": Kind(503, "Product search is not ready yet", retryable=True),
    "store_full": Kind(503, "The store is full", retryable=True),
    "contended": Kind(503, "Too many concurrent changes to the same record", retryable=True),
    "outcome_unknown": Kind(503, "The request may or may not have taken effect", retryable=True),
}


# A rejected command's response is stored for a day (`shared/store/idempotency.py`). Three errors keep that record to
# about 1 KiB, so customers cannot fill the store with large invalid orders. A cart shows the problem for every line.
ERRORS_MAX: Final = 3


class FieldError(Struct, frozen=True, gc=False, rename={"place": "in"}):
    """A validation error. `in` is its location: the body, query or path. `pointer` is a JSON pointer (RFC 6901) to the
    field or parameter, such as `/limit`. An empty pointer means the whole body."""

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
    """An error that ends a request with a problem response.

    `code` must be in `PROBLEMS`, and `detail` is human-readable. Only the first `ERRORS_MAX` field errors are reported.
    If `is_stored` is false, an idempotent command does not record the problem as its response.
    """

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
        """Encode the problem as JSON. `instance` is the request path."""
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
    """The response to `GET /problems/{code}`, which is the URL in each problem's `type`."""

    code: str
    title: str
    status: int
    retryable: bool


def field_problem(pointer: str, code: str, message: str, *, problem: str = "invalid_body") -> Problem:
    """Return a problem for an invalid body field."""
    return Problem(problem, message, errors=(FieldError(pointer, code, message),))


def unusable_value(pointer: str, code: str, message: str) -> Problem:
    """Return a problem for a field that breaks a rule outside the schema, such as a provider's or a postal rule.

    The endpoint must declare `unusable_value`.
    """
    return field_problem(pointer, code, message, problem="unusable_value")


def parameter_problem(name: str, code: str, message: str, place: Literal["query", "path"] = "query") -> Problem:
    """Return a problem for an invalid query or path parameter."""
    return Problem("invalid_parameter", message, errors=(FieldError(f"/{name}", code, message, place),))
