"""Error responses in RFC 9457 format, each with a stable code.

Raise `Problem(code, detail)` anywhere in a request, and the middleware (`shared/serving/app.py`) turns it into a
response. The code must be in `PROBLEMS`. `retryable` means that the same request may succeed later.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

import msgspec
from msgspec import Struct


class ProblemKind(NamedTuple):
    status: int
    title: str
    retryable: bool = False


PROBLEMS: dict[str, ProblemKind] = {
    # the request itself
    "malformed_request": ProblemKind(400, "The request is malformed"),
    "malformed_json": ProblemKind(400, "The body is not valid JSON"),
    "invalid_body": ProblemKind(422, "The body is not valid"),
    "unusable_value": ProblemKind(422, "A field is well-formed, but its value cannot be used"),
    "invalid_parameter": ProblemKind(400, "A parameter is not valid"),
    "unsupported_media_type": ProblemKind(415, "The body must be application/json"),
    "body_too_large": ProblemKind(413, "The body is too large"),
    "body_timeout": ProblemKind(408, "The body took too long to arrive", retryable=True),
    "not_found": ProblemKind(404, "The resource was not found"),
    "method_not_allowed": ProblemKind(405, "This resource does not support the method"),
    "precondition_failed": ProblemKind(412, "The record has changed since you read it"),
    "precondition_required": ProblemKind(428, "An If-Match header is required"),
    "precondition_unsupported": ProblemKind(400, "This endpoint does not support the precondition"),
    "rate_limited": ProblemKind(429, "Too many requests", retryable=True),
    "too_many_streams": ProblemKind(429, "You have too many open streams", retryable=True),
    # authentication and roles
    "authentication_required": ProblemKind(401, "Authentication is required"),
    "invalid_token": ProblemKind(401, "The access token is not valid"),
    "token_expired": ProblemKind(401, "The access token has expired"),
    "sign_in_too_old": ProblemKind(401, "A recent sign-in is required"),
    "keys_unavailable": ProblemKind(503, "The access token cannot be verified right now", retryable=True),
    "wrong_credentials": ProblemKind(401, "Incorrect email or password"),
    "code_required": ProblemKind(403, "A two-factor authentication code is required"),
    "wrong_code": ProblemKind(403, "The two-factor authentication code is incorrect"),
    "forbidden": ProblemKind(403, "You do not have permission to do this"),
    "origin_not_allowed": ProblemKind(403, "Requests from this origin are not allowed"),
    "invalid_refresh_token": ProblemKind(401, "The refresh token is not valid"),
    "refresh_token_reused": ProblemKind(401, "The refresh token was reused, so its session is revoked"),
    "sign_in_throttled": ProblemKind(429, "Too many password or code attempts", retryable=True),
    "registration_throttled": ProblemKind(429, "Too many registrations from your address", retryable=True),
    "mail_throttled": ProblemKind(429, "Too many emails were requested", retryable=True),
    # accounts
    "email_taken": ProblemKind(409, "An account with this email already exists"),
    "common_password": ProblemKind(422, "This password is too easy to guess"),
    "wrong_password": ProblemKind(403, "The password is incorrect"),
    "no_enrolment": ProblemKind(409, "Two-factor setup has not been started in this session"),
    "own_account": ProblemKind(409, "Another admin must do this"),
    "account_blocked": ProblemKind(403, "This account is blocked"),
    "email_not_confirmed": ProblemKind(409, "The account's email is not confirmed"),
    "invalid_mail_token": ProblemKind(422, "The email token is invalid or has expired"),
    "too_many_addresses": ProblemKind(409, "The account has too many addresses"),
    "last_admin": ProblemKind(409, "This account is the last admin"),
    "admin_account": ProblemKind(409, "This account is an admin"),
    # idempotency
    "idempotency_key_required": ProblemKind(400, "An Idempotency-Key header is required"),
    "invalid_idempotency_key": ProblemKind(400, "The Idempotency-Key header is not valid"),
    "idempotency_key_reused": ProblemKind(422, "This Idempotency-Key was used for another request"),
    # products, stock, orders
    "unknown_product": ProblemKind(422, "The product does not exist"),
    "invalid_file": ProblemKind(422, "The file is not a valid product list"),
    "workbook_too_large": ProblemKind(409, "The data does not fit in a workbook"),
    "import_started": ProblemKind(409, "The import has already started"),
    "import_running": ProblemKind(409, "Another import is running"),
    "invalid_picture": ProblemKind(422, "The file is not a usable image"),
    "product_unavailable": ProblemKind(409, "This product is not for sale"),
    "product_changed": ProblemKind(409, "The product has changed"),
    "sku_taken": ProblemKind(409, "Another product has this SKU"),
    "handle_taken": ProblemKind(409, "Another product has this handle"),
    "product_has_options": ProblemKind(409, "A product with options must be updated as a whole"),
    "product_too_large": ProblemKind(422, "The product or update is too large"),
    "category_taken": ProblemKind(409, "The parent already has a category with this name"),
    "category_not_empty": ProblemKind(409, "The category has subcategories"),
    "too_many_categories": ProblemKind(409, "Too many categories or nesting levels"),
    "insufficient_stock": ProblemKind(409, "There is not enough stock"),
    "too_many_pieces": ProblemKind(422, "The quantity exceeds the per-order limit"),
    "unpaid_limit": ProblemKind(409, "Your unpaid orders have reached a product's limit"),
    "invalid_release": ProblemKind(409, "A limited release needs tracked stock and one customer limit"),
    "too_many_releases": ProblemKind(409, "An order can contain only one variant of one limited release"),
    "release_needs_account": ProblemKind(403, "A limited release requires an account"),
    "release_needs_verified_email": ProblemKind(403, "A limited release requires a verified email"),
    "release_needs_online_payment": ProblemKind(409, "A limited release must be paid online"),
    "release_limit": ProblemKind(409, "The quantity exceeds the limit per customer"),
    "release_other_account": ProblemKind(409, "Another account with your mailbox is buying this limited release"),
    "release_not_started": ProblemKind(409, "The limited release has not started yet", retryable=True),
    "release_waiting": ProblemKind(409, "You are on the waitlist of a limited release", retryable=True),
    "release_full": ProblemKind(409, "The waitlist of a limited release is full", retryable=True),
    "place_too_small": ProblemKind(409, "Fewer units are set aside for you"),
    "stock_changed": ProblemKind(409, "The stock has changed since it was counted"),
    "stock_too_large": ProblemKind(422, "The stock would exceed the maximum"),
    "mixed_currencies": ProblemKind(422, "All products in an order must use the same currency"),
    "total_too_large": ProblemKind(422, "The total is too large"),
    "country_not_served": ProblemKind(409, "The shop does not deliver to this country"),
    "country_fixed": ProblemKind(409, "The order was priced for another country"),
    "shop_not_set_up": ProblemKind(409, "The shop takes no orders until its owner has completed the setup"),
    "no_tax_rate": ProblemKind(409, "The shop has no tax rate for this product in this country"),
    "no_shipping_rate": ProblemKind(409, "The shop has no shipping rate for this order"),
    "shipping_method_unavailable": ProblemKind(409, "This shipping method is not available for this order"),
    "coupon_unknown": ProblemKind(422, "The coupon does not exist"),
    "coupon_expired": ProblemKind(409, "The coupon has expired"),
    "coupon_used_up": ProblemKind(409, "The coupon has reached its usage limit"),
    "coupon_not_applicable": ProblemKind(409, "The coupon does not apply to this order"),
    "coupon_needs_account": ProblemKind(409, "The coupon requires an account"),
    "coupon_needs_online_payment": ProblemKind(409, "The coupon is not available for this payment method"),
    "not_reservable": ProblemKind(409, "The goods cannot be reserved for this payment method"),
    "coupon_throttled": ProblemKind(429, "Too many invalid coupon codes", retryable=True),
    "too_many_reissues": ProblemKind(409, "The invoice has been reissued too many times"),
    "no_e_invoice": ProblemKind(409, "This document cannot be represented in EN 16931"),
    "documents_waiting": ProblemKind(409, "Some documents in this period are not numbered yet"),
    "series_not_ahead": ProblemKind(409, "The invoice series is not dated in the future"),
    "limit_below_uses": ProblemKind(409, "The limit is below the coupon's current usage"),
    "cart_ordered": ProblemKind(409, "The cart has already been ordered"),
    "cart_changed": ProblemKind(409, "The cart has changed"),
    "cart_empty": ProblemKind(409, "The cart is empty"),
    "too_many_carts": ProblemKind(409, "You have too many carts"),
    "too_many_lines": ProblemKind(409, "The cart or order has too many products"),
    "order_state": ProblemKind(409, "The order's state does not allow this"),
    "not_in_order": ProblemKind(422, "The order does not contain this product or quantity"),
    "total_changed": ProblemKind(409, "The total has changed"),
    "amount_not_due": ProblemKind(409, "The amount does not match the amount due"),
    "payment_in_progress": ProblemKind(409, "Another payment for this order is in progress"),
    "too_many_payments": ProblemKind(409, "The order has too many payment attempts"),
    "too_many_declines": ProblemKind(429, "Too many cards were declined", retryable=True),
    "email_not_verified": ProblemKind(403, "This payment method requires a verified email"),
    "payment_needs_account": ProblemKind(403, "This payment method requires an account"),
    "refund_amount_required": ProblemKind(409, "An earlier refund or replacement may cover these units"),
    "refund_outstanding": ProblemKind(409, "An earlier refund for this order is still outstanding"),
    "too_many_pages": ProblemKind(409, "The shop has too many pages"),
    "too_many_refunds": ProblemKind(409, "The order has too many refunds"),
    "too_many_withdrawals": ProblemKind(409, "The order has too many partial withdrawals"),
    "too_many_notes": ProblemKind(409, "The order has too many notes"),
    "customer_erased": ProblemKind(409, "The customer's account has been erased"),
    "amount_too_large": ProblemKind(422, "The amount is too large"),
    "amount_too_small": ProblemKind(422, "The amount is too small for this payment method"),
    "payment_method_unavailable": ProblemKind(422, "This payment method is not available"),
    "provider_unavailable": ProblemKind(503, "The payment provider is temporarily unavailable", retryable=True),
    "order_in_doubt": ProblemKind(409, "The shop is checking this order after a restore"),
    "restore_changed": ProblemKind(409, "This restore is not awaiting confirmation"),
    "order_held": ProblemKind(409, "The order is on hold"),
    "not_paid": ProblemKind(409, "The order is not paid"),
    "no_delivery_address": ProblemKind(409, "The order has no delivery address"),
    "invalid_webhook": ProblemKind(400, "The webhook is not valid"),
    "events_missing": ProblemKind(409, "Earlier events are missing"),
    # events
    "cursor_expired": ProblemKind(410, "Events after your cursor have expired"),
    "cursor_unknown": ProblemKind(410, "The cursor refers to an unknown event"),
    "too_many_api_keys": ProblemKind(409, "There are too many API keys"),
    "too_many_subscriptions": ProblemKind(409, "There are too many subscriptions"),
    "no_webhooks": ProblemKind(409, "The subscription has no URL"),
    # the service and its store
    "internal": ProblemKind(500, "Internal server error"),
    "ticket_used": ProblemKind(409, "The place in the queue has already been used"),
    "job_not_discardable": ProblemKind(409, "This kind of job cannot be discarded"),
    "upgrade_unfinished": ProblemKind(409, "The upgrade of the service is not finished"),
    "overloaded": ProblemKind(503, "The service is overloaded", retryable=True),
    "shutting_down": ProblemKind(503, "This process is shutting down", retryable=True),
    "store_unavailable": ProblemKind(503, "The store is temporarily unavailable", retryable=True),
    "shop_impaired": ProblemKind(503, "The shop needs its owner's attention", retryable=True),
    "search_not_ready": ProblemKind(503, "Product search is not ready yet", retryable=True),
    "store_full": ProblemKind(503, "The store is full", retryable=True),
    "contended": ProblemKind(503, "Too many concurrent changes to the same record", retryable=True),
    "outcome_unknown": ProblemKind(503, "The request may or may not have taken effect", retryable=True),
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
        is_stored: bool = True,
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.kind = PROBLEMS[code]
        self.detail = detail
        self.errors = errors[:ERRORS_MAX]
        self.headers = headers
        self.retryable = self.kind.retryable if retryable is None else retryable
        self.is_stored = is_stored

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
    return Problem(problem, message, errors=(FieldError(pointer, code, message),))


def unusable_value(pointer: str, code: str, message: str) -> Problem:
    """Return a problem for a field that breaks a rule outside the schema, such as a provider's or a postal rule.

    The endpoint must declare `unusable_value`.
    """
    return field_problem(pointer, code, message, problem="unusable_value")


def parameter_problem(name: str, code: str, message: str, place: Literal["query", "path"] = "query") -> Problem:
    return Problem("invalid_parameter", message, errors=(FieldError(f"/{name}", code, message, place),))
