"""User-facing messages for the services' codes: states, events, errors and attention reasons.

`N_` marks a message for extraction; it is translated when rendered. An unknown error code, such as one from a newer
service, gets a generic message. The service's own error text is never displayed.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from services.contracts.api_keys import API_KEY_IDS as API_KEY_IDS
from services.contracts.orders import CLAIM_DAYS as CLAIM_DAYS
from services.pages.visitor.backend import Refusal
from services.shared.problems import FieldError
from services.shared.store.alarms import BACKUP_ALARMS


def N_(message: str) -> str:  # noqa: N802  # the conventional gettext name
    return message


BILLING: Final = "billing_"  # prefix of the billing address field names
# The label and badge colour of each state. Orders, payments, shipments, returns and refunds share this table.
# An entry with the prefix of a `DeliveryKind` takes precedence for such an order (`state_key`).
STATES: Final = {
    "pending_payment": (N_("Unpaid"), "warn"),
    "confirmed": (N_("Confirmed"), "info"),
    "completed": (N_("Completed"), "good"),
    "cancelling": (N_("Cancelling"), "warn"),
    "cancelled": (N_("Cancelled"), "plain"),
    "expired": (N_("Expired"), "plain"),
    "created": (N_("Started"), "info"),
    "authorising": (N_("Processing"), "info"),
    "unknown": (N_("No response yet"), "warn"),
    "requires_action": (N_("Not paid yet"), "warn"),
    "authorised": (N_("Authorised"), "info"),
    "due_on_delivery": (N_("Due on delivery"), "info"),
    "capturing": (N_("Capturing"), "info"),
    "partially_captured": (N_("Partially paid"), "warn"),
    "captured": (N_("Paid"), "good"),
    "voiding": (N_("Releasing"), "warn"),
    "voided": (N_("Released"), "plain"),
    "failed": (N_("Failed"), "bad"),
    "pending": (N_("In progress"), "info"),
    "open": (N_("Not sent yet"), "warn"),
    "settled": (N_("Refunded"), "good"),
    "withdrawn": (N_("Withdrawn"), "plain"),
    "succeeded": (N_("Sent"), "good"),
    "settled_outside": (N_("Paid manually"), "good"),
    "shipped": (N_("Shipped"), "info"),
    "delivered": (N_("Delivered"), "good"),
    "pickup_shipped": (N_("Ready for pickup"), "info"),
    "pickup_delivered": (N_("Picked up"), "good"),
    "pickup_returned_to_sender": (N_("Not picked up"), "warn"),
    "pickup_due_on_delivery": (N_("Due at pickup"), "info"),
    "service_shipped": (N_("Fulfilled"), "info"),
    "service_delivered": (N_("Completed"), "good"),
    "service_returned_to_sender": (N_("Not provided"), "warn"),
    "on_hold": (N_("On hold"), "warn"),
    "test": (N_("Test order"), "bad"),
    "lost": (N_("Lost"), "bad"),
    "returned_to_sender": (N_("Returned to sender"), "warn"),
    "requested": (N_("Requested"), "warn"),
    "approved": (N_("Approved"), "info"),
    "rejected": (N_("Rejected"), "plain"),
    "partially_received": (N_("Partially received"), "warn"),
    "received": (N_("Received"), "good"),
    "closed": (N_("Closed"), "plain"),
}
# Prefixes for history entries such as "Parcel 1: Shipped".
PARTS: Final = {
    "payment": N_("Payment %(number)s"),
    "grant": N_("Refund %(number)s"),
    "refund": N_("Payout %(number)s"),
    "shipment": N_("Parcel %(number)s"),
    "pickup_shipment": N_("Pickup %(number)s"),
    "service_shipment": N_("Fulfilment %(number)s"),
    "return": N_("Return %(number)s"),
}
ORDER_EVENTS: Final = {
    "order.pending_payment": N_("Awaiting payment"),
    "order.confirmed": N_("Order confirmed"),
    "order.completed": N_("Order completed"),
    "order.cancelling": N_("Cancellation started"),
    "order.cancelled": N_("Order cancelled"),
    "order.expired": N_("The payment deadline has passed"),
    "order.lines_cancelled": N_("Items cancelled"),
    "order.lines_lost": N_("Items lost in transit"),
    "order.invoice_reissued": N_("Invoice cancelled and reissued"),
    "order.dispute_opened": N_("Payment disputed"),
    "order.dispute_won": N_("Dispute resolved in the shop's favour"),
    "order.dispute_lost": N_("Dispute resolved in the customer's favour"),
    "order.email_changed": N_("Email address changed"),
    "order.link_revoked": N_("Order link replaced"),
    "order.handed_over": N_("Order sent to the warehouse"),
    "order.address_changed": N_("Delivery address changed"),
    "order.needs_attention": N_("Order flagged for review"),
    "order.sold_out": N_("Items sold out"),
    "order.back_in_stock": N_("Items back in stock"),
    "order.email_confirmed": N_("Email address confirmed"),
    "order.withdrawal_received": N_("Withdrawal received"),
    "order.withdrawal_decided": N_("Withdrawal processed"),
    "order.attended": N_("Reviewed by staff"),
}
STAFF_ONLY_EVENTS: Final = frozenset(
    {"order.needs_attention", "order.attended"}
    | {f"payment.{state}" for state in ("created", "authorising", "unknown", "authorised", "capturing", "voiding")}
)
SCOPES: Final = {
    "events:read": N_("Read events"),
    "orders:read": N_("Read orders, including contact details"),
    "orders:ship": N_("Ship orders"),
    "orders:metadata": N_("Read and write order metadata"),
    "stock:write": N_("Read and update stock"),
}
ROLES: Final = {"customer": N_("Customer"), "staff": N_("Staff"), "admin": N_("Admin")}
SERVICES: Final = {"orders": N_("Orders"), "users": N_("Accounts")}
PARTIES: Final = {
    "customer": N_("Waiting for the customer"),
    "shop": N_("Waiting for the shop"),
    "provider": N_("Waiting for the payment provider"),
    "carrier": N_("Waiting for the carrier"),
}
WORK_LISTS: Final = {
    "return_decision": N_("Return requests"),
    "capture": N_("Payments to capture or collect"),
    "shipment": N_("Orders to ship"),
    "cancellation": N_("Refunded items to cancel"),
    "transfer": N_("Pending bank transfers"),
    "return_goods": N_("Returns in transit"),
    "delivery": N_("Awaiting delivery or pickup"),
}
ATTENTION: Final = {
    "late_capture": N_("The payment arrived after the order was closed. Check that it was refunded."),
    "refund_failed": N_("A refund failed. Retry it, pay it manually or withdraw it."),
    "refund_by_hand": N_("Refund the customer manually, then select “Mark as paid elsewhere” on the order page."),
    "refund_unclear": N_("The refund due could not be determined during the upgrade. Review and correct the refunds."),
    "refund_overdue": N_("A refund has been pending for over ten days. Check your balance with the payment provider."),
    "refund_incomplete": N_("Cancelled or returned items may not be fully refunded. Refund any remainder first."),
    "lost_after_refund": N_("The missing items may already be refunded. Cancel them, or release the hold to reship."),
    "unreserved": N_("This cash on delivery order exceeds the reservation limit. Accept or cancel it."),
    "paid_without_stock": N_("The items were sold out when the transfer arrived. Mark it as paid or refund it."),
    "email_correction_lost": N_("A restore undid an email address correction. Correct it again to resume emails."),
    "email_rejected": N_("The customer's email address does not exist. Correct it, or contact them another way."),
    "pickup_withdrawn": N_("The customer withdrew from the order. If it was never collected, receive the return now."),
    "replacement_failed": N_("A free replacement did not arrive. Send another one, or refund the items."),
    "paid_twice": N_("The customer also paid a closed payment attempt. Refund it through your provider."),
    "own_order": N_("A staff member processed their own order. Review its prices, coupon and payments."),
    "partly_paid": N_("The payment was only partially captured. Cancel the unpaid items or the whole order."),
    "capture_refused": N_("The provider declined the capture. Try again or cancel the order."),
    "hold_lost": N_("The payment authorisation has expired. The customer must pay again."),
    "refunded_at_provider": N_("A refund was issued directly through the provider. Check which items it covers."),
    "charged_back": N_("The customer's bank issued a chargeback. Review it with your payment provider."),
    "given_twice": N_("The customer was refunded twice. Contact your payment provider."),
    "payment_risky": N_("The payment provider suspects fraud. Review the payment."),
    "fraud_warning": N_("The bank reports that the card may be stolen. Refunding now may avoid a chargeback."),
    "payment_inquiry": N_("The customer questioned this payment with their bank. Review it with your provider."),
    "test_payment": N_("This order was paid with a test card, so you have received no money. Cancel it."),
    "may_have_shipped": N_("This order may have been shipped or changed before the restore. Check it before packing."),
    "customer_blocked": N_("The customer's account or email is blocked. Review the order."),
    "held_by_staff": N_("A staff member put this order on hold. Check the notes."),
    "changed_after_release": N_("The address or payment changed after the hold was released. Review the order."),
    "undelivered": N_("Items did not reach the customer. Contact them, then try again or cancel the items."),
    "pickup_refunded": N_("Items were refunded before pickup. Select “Not picked up”, or release the hold."),
    "withdrawal": N_("A withdrawal is awaiting review. Check the sender and the withdrawal period."),
    "withdrawn_by_customer": N_("The customer submitted a withdrawal. Confirm it, close it or cancel the items."),
    "money_came_back": N_("A refund issued directly through the provider failed. Review the refunds."),
    "dispute_won": N_("You won the dispute and the funds were returned. Paused refunds will now be paid."),
    "dispute_lost": N_("You lost the dispute. Cancel any unshipped items so that a credit note reverses their tax."),
    "document_failed": N_("An invoice or credit note could not be issued. Fix the cause, then retry the job."),
    "address_erased": N_("The customer's address was erased. Cancel any unshipped items and review the refunds."),
}
OWNER_EMAILS: Final = {
    "orders": N_("New orders"),
    "cancellations": N_("Cancelled orders"),
    "returns": N_("Return requests"),
    "attention": N_("Chargebacks, holds and other orders that need attention"),
    "alarms": N_("System alerts"),
}
ALERTS: Final = {
    "unpaid_orders": N_("Unpaid orders are tying up stock and prevented a sale. Cancel any that look fake."),
    "damaged_record": N_(
        "A damaged record may be missing from lists, exports or statistics. See the service log for details."
    ),
    "unpaid_mails": N_("Some emails about unpaid orders were held back by the sending limit. Review these orders."),
    "unknown_payment": N_("A payment provider received a payment that does not match any order."),
    "backup_failed": N_("Backups have stopped or failed verification. Check the backup disk and the backup log."),
    "backup_on_same_disk": N_(
        "Backups are on the same disk as the shop. Point BACKUP_DIRECTORY to another disk and check that it is mounted."
    ),
    "disk_full": N_("The data disk or backup disk is nearly full. Free up some space."),
    "declined_cards": N_(
        "An unusually high number of cards were declined within an hour. Someone may be testing stolen cards. Review "
        "the payments with your provider."
    ),
    "account_emails": N_(
        "An unusually high number of account emails were sent within an hour. Someone may be using the shop to send "
        "spam. Review the newest accounts."
    ),
    "stock_short": N_("The counted stock does not cover all open orders. Restock the products or cancel orders."),
    "api_key_created": N_("An admin created an API key. If you did not expect this, review your API keys."),
    "owner_email_removed": N_(
        "The address for owner notifications was removed because the person who set it may no longer be an admin. Check"
        " it under “Setup”."
    ),
    "unmatched_withdrawal": N_(
        "A withdrawal could not be matched to an order. A refund may be due within 14 days, so check “Withdrawals” in "
        "the back office."
    ),
    "restored": N_("The shop was restored from a backup. Changes made after that backup were lost."),
}
STORE_ALARMS: Final = {
    "quota_nearly_used": N_(
        "The database is nearly full. Check the free disk space, raise KVSTORE_QUOTA in settings.env, and restart the"
        " shop."
    ),
    "quota": N_(
        "The database is full, so orders are failing. Check the free disk space, raise KVSTORE_QUOTA in settings.env,"
        " and restart the shop."
    ),
    "state_damaged": N_(
        "The database has found damaged files. Check the disk today. If the shop runs on one machine, you probably "
        "need to restore the latest backup. Backups may have stopped, and a restore loses all later orders, even paid "
        "ones. Check the time of the last backup on the overview first."
    ),
    "rolled_back": N_(
        "The server was rolled back to an earlier copy, and later changes were lost. Shipping is paused until an admin "
        "has reviewed this like a restore."
    ),
    "replicas_differ": N_(
        "The copies of the database differ or have differed, so recent orders or changes may be missing. Follow "
        "“When replicas differ” in `kvstore docs operate/operations` today."
    ),
    "certificate_expires": N_(
        "A certificate of the database expires within 30 days, or has expired. The shop stops without it. Follow "
        "“Renew” in `kvstore docs operate/certificates`."
    ),
    **dict.fromkeys(BACKUP_ALARMS, ALERTS["backup_failed"]),
}
OTHER_STORE_ALARM: Final = N_(
    "The database has reported a problem. Check that its disk works and has free space, and read its log."
)
# Advice for staff, by error code, when the store's condition keeps them from signing in or reading the overview.
OUTAGE_ADVICE: Final = {
    "store_full": STORE_ALARMS["quota"],
    **dict.fromkeys(
        ("users_unavailable", "orders_unavailable"),
        N_(
            "A service or its database is not responding. If this continues, check the free disk space and read the "
            "logs."
        ),
    ),
}
JOB_KINDS: Final = {
    "payment": N_("Send a payment to the provider"),
    "refund": N_("Send a refund to the provider"),
    "expire": N_("Expire an unpaid order"),
    "trim-unreserved": N_("Expire an unpaid order"),
    "failed-documents": N_("Retry a failed invoice or credit note"),
    "hold-blocked": N_("Hold orders from a blocked customer"),
    "match-withdrawal": N_("Match a withdrawal to its order"),
    "old-parcels": N_("Mark old parcels as delivered"),
    "check-email-correction": N_("Check a corrected email address"),
    "forget-guest": N_("Erase customer data from orders"),
    "forget-customer": N_("Erase customer data from orders"),
    "reconcile": N_("Reconcile payments with the provider"),
    "unknown-payment": N_("Reconcile payments with the provider"),
    "list-payments": N_("Reconcile payments with the provider"),
    "changes": N_("Reconcile payments with the provider"),
    "users.forget-activity": N_("Erase customer activity"),
    **dict.fromkeys(("users.mail", "order-mail", "order-mails"), N_("Send an email")),
}
# Job kinds whose subject starts with an order id.
ORDER_JOB_KINDS: Final = ("payment", "refund", "expire", "failed-documents", "order-mail")
PAYMENT_FAILURES: Final = {
    **dict.fromkeys(("other", "stolen_card"), N_("The bank declined the card.")),
    "action_refused": N_("The payment was not confirmed with the bank."),
    "insufficient_funds": N_("The card has insufficient funds."),
    "insufficient_credit": N_("Your store credit does not cover the total."),
    "expired_card": N_("The card has expired."),
    "hold_lost": N_("The payment authorisation has expired."),
}
# Payments from a balance involve no card or bank.
_ACCOUNT_FAILURES: Final = {
    "insufficient_credit": PAYMENT_FAILURES["insufficient_credit"],
    "insufficient_funds": N_("Your credit does not cover the amount."),
}
PROVIDERS: Final = {
    "bank_transfer": N_("Bank transfer"),
    "cash_on_delivery": N_("Cash on delivery"),
    "stripe": N_("Card or wallet"),
    "store_credit": N_("Store credit"),
}
N_("Card")  # a common provider title
PAYMENT_FLOWS: Final = {
    "redirect": N_("Pay securely on the payment provider's page"),
    "qr": N_("Scan a QR code with your phone"),
    "account": N_("Pay with your store credit balance"),
    "transfer": N_("We process your order once your payment arrives"),
    "on_delivery": N_("Pay when you receive your order"),
}
# Postal code and region labels, keyed by google-i18n-address field type.
ADDRESS_LABELS: Final = {"zip": N_("ZIP code"), "state": N_("State or territory"), "province": N_("Province")}
LINE_PROBLEMS: Final = {
    "product_unavailable": N_("This product is no longer for sale. Please remove it."),
    "product_changed": N_("This product has changed. Select “Update” to keep it in your cart."),
    "mixed_currencies": N_("This product is sold in a different currency. Please remove it."),
    "total_too_large": N_("The total exceeds the maximum order value. Please reduce the quantity."),
    "too_many_pieces": N_("This quantity exceeds the limit per order. Please reduce it."),
    "insufficient_stock": N_("Not enough stock. Please reduce the quantity or remove the item."),
}

_UNAVAILABLE: Final = N_("The shop is temporarily unavailable. Please try again in a few seconds.")
_THROTTLED: Final = N_("Too many attempts. Please try again in a few minutes.")
_VALIDATION_CODES: Final = ("invalid_body", "unusable_value")  # the details are in the per-field errors
_INVALID_FIELD: Final = N_("Please correct the highlighted field.")
_CART_CHANGED: Final = N_("Your cart or a price has changed. Please review the new total before placing your order.")
_OUTDATED: Final = N_("This page was out of date. Please review it and try again.")
REFUSALS: Final = {
    # Raised by the storefront
    "users_unavailable": N_("Accounts are temporarily unavailable."),
    "orders_unavailable": N_("Products, carts and orders are temporarily unavailable."),
    "foreign_form": N_("This form has expired. Please make sure cookies are enabled and reload the page."),
    "waited_form": N_("Thank you for waiting. Please enter your password and submit the form again."),
    "stale_form": N_("Your session changed, so we did not save this form. Please review it and submit it again."),
    "no_cookie": N_("We could not process this form without cookies. Please enable cookies and submit it again."),
    "needs_https": N_(
        "This connection is not encrypted, so you cannot sign in or order. Use https://, or 127.0.0.1 if the shop runs "
        "on this computer."
    ),
    "held_form": N_("We have restored your entries. Please review them, reattach any files and submit the form."),
    "outdated_form": _OUTDATED,
    "file_too_large": N_("A file is too large. The limit is %(limit)s for each file."),
    "upload_too_large": N_("These files exceed the limit of %(limit)s in total. Upload fewer at a time."),
    "too_many_parts": N_("This form exceeds the limit of %(limit)s fields and files. Upload fewer at a time."),
    "upload_too_slow": N_(
        "The upload exceeded the time limit of %(limit)s. Upload less at a time, or use a faster connection."
    ),
    "no_quantity": N_("Choose at least one item."),
    "stock_changed": N_("The stock changed after you opened this page, so your count was not saved. Count again."),
    "removal_unconfirmed": N_("Nothing was saved yet. Confirm the removal of variants that have stock or open orders."),
    "sku_taken": N_("A product with this SKU already exists."),
    "handle_taken": N_("Another product already uses this URL handle."),
    "no_variants": N_("A product needs at least one variant. To stop selling it, untick “For sale”."),
    "product_too_large": N_(
        "A product may have up to 400 KB of text and 250 images. Shorten the description, or remove variants or "
        "images. If you changed many of them, save in two steps."
    ),
    "category_taken": N_("A category with this name already exists here."),
    "category_not_empty": N_("This category has subcategories. Move or delete them first."),
    "too_many_categories": N_("This exceeds the maximum number or depth of categories."),
    "invalid_link": N_(
        "This link is incomplete, has expired or has been replaced. Please use the link in your latest order email, "
        "which may take a few minutes to arrive. If you still need help, contact us."
    ),
    "refund_owed": N_(
        "We cannot delete your details while a refund is outstanding. Please try again once it has been paid."
    ),
    "pickup_needs_local_address": N_(
        "Local pickup is only available with a billing address in the shop's country (%(country)s). Please change the "
        "address and select pickup again, or check the shipping method and the new total."
    ),
    "not_quoted": N_("We have updated your total. Please review it and place your order."),
    "removed_coupon": N_("%(reason)s We have removed the coupon. Please check the new total."),
    "coupon_needs_other_method": N_("%(reason)s Please choose another payment method, or remove the coupon."),
    "shipping_not_quoted": N_(
        "We have updated the total for your shipping method. Please check it and place your order."
    ),
    # Returned by the services
    "shipping_method_unavailable": N_(
        "Your shipping method has changed or is no longer available. Please select a method to complete your order."
    ),
    "country_not_served": N_("We do not deliver to this country. Please choose another."),
    "shop_not_set_up": N_("We cannot take your order at the moment. Please try again later or contact us."),
    "no_tax_rate": N_(
        "One of these items is not available in this country. Please choose another country or contact us."
    ),
    "no_shipping_rate": N_(
        "We cannot ship these items to this country. Please reduce the quantity or choose another country."
    ),
    "coupon_unknown": N_("This coupon code is not valid."),
    "coupon_expired": N_("This coupon is not valid at this time."),
    "coupon_used_up": N_("This coupon has reached its usage limit."),
    "coupon_not_applicable": N_("This coupon does not apply to your cart. It may require a higher order amount."),
    "coupon_needs_account": N_("Sign in to use this coupon."),
    "coupon_needs_online_payment": N_(
        "This coupon cannot be used with bank transfer or cash on delivery right now, because too many orders with it "
        "are still unpaid."
    ),
    "not_reservable": N_("We can no longer reserve these items for this payment method. Please review your order."),
    "coupon_throttled": N_("Too many coupon attempts. Please wait a few minutes or check out without a coupon."),
    "payment_needs_account": N_("Sign in to use this payment method."),
    "amount_too_small": N_("The total is too low for this payment method. Please choose another."),
    "payment_method_unavailable": N_("This payment method is not available for this order. Please choose another."),
    "not_found": N_("This page does not exist, or you do not have access to it."),
    "forbidden": N_("You do not have permission to do this."),
    "malformed_request": N_("Invalid request. Please reload the page."),
    **dict.fromkeys(_VALIDATION_CODES, _INVALID_FIELD),
    "invalid_parameter": N_("This search is not valid. Please check your entries."),
    "body_too_large": N_("This form contains too much text. Please shorten it."),
    "form_too_large": N_("This form contains too much text. The limit is %(limit)s."),
    "invalid_file": N_("This is not a product file that the shop can read, so nothing was imported. %(reason)s."),
    "empty_file": N_("Choose a file that is not empty."),
    "import_started": N_("This file has already been read with other answers. To change them, upload it again."),
    "workbook_too_large": N_("The data does not fit in an Excel file. Download it as CSV instead."),
    "import_running": N_("Another import is running. Stop it or wait for it to finish."),
    "invalid_picture": N_(
        "Unsupported file. Choose a JPEG, PNG or WebP image of up to 25 megapixels (50 for most camera JPEGs)."
    ),
    "order_changed": N_(
        "The order has changed since you opened it, so your request was not applied. Please review it and try again."
    ),
    "refund_unclear": N_("Choose one refund type: items and shipping, goodwill, or the remaining balance."),
    "cancels_whole_order": N_("To cancel all remaining items, choose “Cancel order”."),
    "too_many_damaged": N_("Include the damaged or missing items in the quantity to cancel."),
    "precondition_failed": N_(
        "This was changed after you opened the page, so your edits were not saved. The page now shows those changes "
        "together with yours. Please review it and try again."
    ),
    "rate_gone": N_(
        "Someone else has changed or removed this rate, so nothing was saved. The current rates are below."
    ),
    "idempotency_key_reused": _OUTDATED,
    "order_state": N_("This is no longer possible for this order."),
    "wrong_credentials": N_("Incorrect email or password."),
    "wrong_password": N_("Incorrect password."),
    "code_required": N_("Re-enter your password, along with the code from your authenticator app."),
    "wrong_code": N_("This code is incorrect or has already been used. Please wait for the next one."),
    "no_enrolment": N_("The setup has expired. Set up two-factor authentication again."),
    "own_account": N_("Ask another admin to make this change."),
    "common_password": N_("This password is too easy to guess. Please choose another."),
    "email_taken": N_("An account with this email already exists."),
    "account_blocked": N_("This account has been suspended. Please contact us."),
    "invalid_mail_token": N_(
        "This link has expired, has already been used or belongs to another account. Please request a new one."
    ),
    "too_many_addresses": N_("Your address book is full. Please delete an address first."),
    "email_not_confirmed": N_("This user must first reset their password by email."),
    "last_admin": N_("The shop needs at least one admin."),
    "admin_account": N_("This is an admin account. Change its role first."),
    "product_unavailable": N_("This product is no longer for sale."),
    "insufficient_stock": N_("The requested quantity is not available."),
    "too_many_pieces": N_("This quantity exceeds the limit per order. Please reduce it."),
    "too_many_lines": N_("Your cart is full. Please check out or remove an item."),
    "unpaid_limit": N_("One of these items has a quantity limit. Please pay for or cancel your open order first."),
    "invalid_release": N_(
        "A limited release needs tracked stock and the same limit per order, from 1 to 10, for all variants."
    ),
    "too_many_releases": N_("Limited items must be ordered separately. Please keep only one of them in your cart."),
    "release_not_started": N_("You were too early. Please try again once the sale has started."),
    "release_needs_account": N_("Please sign in to buy this limited item."),
    "release_needs_verified_email": N_("To buy this limited item, open the verification link that we emailed you."),
    "release_needs_online_payment": N_("Limited items must be paid for online. Please choose another payment method."),
    "release_limit": N_(
        "This exceeds the limit per customer, which includes earlier orders from all your accounts, paid or not."
    ),
    "release_other_account": N_(
        "You started buying this item with another account. Continue there, or try again in a few minutes."
    ),
    "release_waiting": N_("All remaining items are in other customers' checkouts."),
    "release_full": N_("All remaining items are in other customers' checkouts."),
    "place_too_small": N_("We could not reserve that many of the limited item. Please reduce the quantity."),
    "email_not_verified": N_(
        "To use this payment method, verify your email address in your account settings and order with that address."
    ),
    "mixed_currencies": N_("All items in your cart must be priced in the same currency."),
    "cart_ordered": N_("You have already placed this order. You can find it in your account."),
    "payment_in_progress": N_("A payment is already in progress. Please wait for it to finish."),
    "too_many_declines": N_("Too many cards were declined. Please try again in an hour or use another payment method."),
    "too_many_payments": N_("Too many payment attempts. Please cancel this order and place a new one."),
    "not_in_order": N_("One of the quantities is too high. Please check your entries."),
    "too_many_reissues": N_("This invoice has been reissued too many times. Correct it manually."),
    "no_e_invoice": N_("No e-invoice is available for this document. Please print it instead."),
    "documents_waiting": N_("Some invoices in this period are not numbered yet. The overview shows why."),
    "series_not_ahead": N_("No new series is needed. If invoice dates are wrong, correct the server's clock first."),
    "limit_below_uses": N_("This coupon has already been used more times than that. Deactivate it instead."),
    "country_fixed": N_(
        "Tax and shipping were calculated for a different country. Please cancel this order and place a new one."
    ),
    "unknown_product": N_("Product not found."),
    "stock_too_large": N_("The stock quantity is too high."),
    "total_too_large": LINE_PROBLEMS["total_too_large"],
    "cart_empty": N_("Your cart is empty."),
    "too_many_carts": N_("You have too many open carts. Please check out with one of them first."),
    "refund_amount_required": N_(
        "An earlier refund or replacement may cover these items. Enter the amount to refund now."
    ),
    "export_changed": N_("Some of these orders have since been exported or changed. Check the updated selection."),
    "orders_skipped": N_(
        "Cancelled orders: %(count)s of %(selected)s. These were skipped, because they are already paid, being packed "
        "or closed:"
    ),
    "nothing_selected": N_("Select at least one order."),
    "refund_outstanding": N_(
        "An earlier refund is still outstanding. Pay it, or confirm that this is an additional refund."
    ),
    "too_many_pages": N_("You have reached the page limit. Remove a page first."),
    "too_many_refunds": N_("This order has reached the maximum number of refunds."),
    "customer_erased": N_("This customer's data has been erased and cannot be updated."),
    "order_in_doubt": N_("We are checking orders after a technical problem. Please try again later, or contact us."),
    "restore_changed": N_("This restore has already been confirmed or superseded. Review the page again."),
    "order_lost": N_(
        "We have lost this order because of a technical problem, and we are sorry. Please contact us before you pay or "
        "order again."
    ),
    "order_missing": N_("This order is not in your account. If you have a confirmation for it, please contact us."),
    "order_held": N_("The order is on hold. Open it to see why."),
    "not_paid": N_("These items have not been paid for."),
    "no_delivery_address": N_("The order has no delivery address. Add one first."),
    "too_many_api_keys": N_("You have reached the API key limit. Revoke a key first."),
    "no_scope": N_("Select at least one permission."),
    "too_many_withdrawals": N_("Please withdraw from the entire order, or send us your withdrawal by email."),
    "too_many_notes": N_("This order has reached the maximum number of notes."),
    "amount_not_due": N_(
        "This does not match the amount due. Refund any overpayment or wait for the balance, then enter the exact "
        "amount due."
    ),
    "amount_too_large": N_("The amount is too large."),
    "outcome_unknown": N_("The request timed out, but it may still have been processed."),
    "internal": N_("Something went wrong on our side. Please try again later."),
    **dict.fromkeys(("total_changed", "cart_changed", "product_changed"), _CART_CHANGED),
    "store_full": N_("The shop cannot accept orders or changes at the moment. Please try again later."),
    "ticket_used": N_(
        "You have already placed an order with this place in the queue. To place another, submit this form again."
    ),
    "upgrade_unfinished": N_(
        "This feature is unavailable until the shop's upgrade is finished. Please try again later."
    ),
    **dict.fromkeys(("overloaded", "contended", "keys_unavailable", "search_not_ready"), _UNAVAILABLE),
    **dict.fromkeys(("provider_unavailable", "body_timeout"), _UNAVAILABLE),
    **dict.fromkeys(("rate_limited", "sign_in_throttled", "registration_throttled", "mail_throttled"), _THROTTLED),
}
_FIELD_ERRORS: Final = {
    "no_house_number": N_("Is the house number missing? Add it, or confirm the address."),
    "invalid_name": N_("Use up to 64 letters (A–Z), digits, dots and hyphens."),
    "invalid_percent": N_("Enter a number such as 19 or 5.5."),
    "invalid_countries": N_("Choose the countries from the list."),
    "no_such_product": N_("No active product matches this name or SKU."),
    "too_many_featured": N_("The list is full. Remove an entry first."),
    "rate_twice": N_("One of these countries already has a rate with this tax class and start date."),
    "taxed_export": N_("An export country cannot have tax rates."),
    "days_reversed": N_("The longest delivery time cannot be less than the shortest."),
    "pickup_abroad": N_("Local pickup is only available in the shop country."),
    "period_too_long": N_("Choose a shorter period."),
    "needs_home_tax": N_("Add a tax rate first. The shop country cannot be an export country."),
    "percent_or_amount": N_("Enter either a percentage or an amount."),
    "ends_too_early": N_("The end date must be after the start date."),
    "invalid_code": N_("Use up to 40 letters (A–Z), digits and hyphens."),
    "code_taken": N_("A coupon with this code already exists."),
    "needs_responsible_person": N_("The responsible person must be in the EU."),
    "invalid_moment": N_("Enter a valid date and time, outside the hour that is skipped when the clocks go forward."),
    "start_needs_release": N_("Only a limited release can have a start time."),
    "invalid_net_quantity": N_("Enter a number and a unit, such as 750 ml, 1.5 kg, 20 m or 2 m²."),
    "needs_tax_id": N_("Enter a VAT ID or a tax number."),
    "invalid_vat_id": N_(
        "This VAT ID has a missing, extra or mistyped character. Check it against your tax documents."
    ),
    "invalid_number": N_("Enter a whole number."),
    "invalid_amount": N_("Enter an amount such as 12.50, without thousands separators."),
    "other_currency": N_("This amount is in another currency. Enter it in %(currency)s."),
    "invalid_phone": N_("Enter a phone number with its area code. Start international numbers with +."),
    "invalid_postal_code": N_("Enter a valid postal code for this country."),
    "other_region": N_("This postal code does not match the state or province."),
    "invalid_region": N_("Enter a valid region for this country."),
    "duplicate": N_("Duplicate value. Option names, SKUs and option combinations must be unique."),
    "too_many_variants": N_("A product can have at most 250 variants."),
    "sku_in_stock": N_("Cannot be changed while in stock."),
    "count_and_delta": N_("Enter either a quantity to add or a count, not both."),
    "stock_of_variants": N_("Stock is tracked per variant. Clear this field and save, then add stock to each variant."),
    "other_digits": N_("This currency uses a different number of decimal places. Enter one price for all variants."),
}
# Errors that concern a single field but do not name it.
_FIELD_BY_CODE: Final = {"email_taken": "email"}

# The title of each legal page, and a hint for its author.
LEGAL_TEXTS: Final = {
    "terms": (
        N_("Terms of sale"),
        N_("Explain when an order becomes binding, how customers pay and when you deliver."),
    ),
    "returns": (N_("Returns policy"), N_("Explain how long customers have to return items and who pays the postage.")),
    "privacy": (N_("Privacy policy"), N_("Explain what data you store, why, for how long and who you share it with.")),
    "imprint": (N_("Legal notice"), N_("Provide your business name, address, email, phone and registration number.")),
}


def state_key(delivery_kind: str, state: str) -> str:
    """Return the key in `STATES` that describes `state` for an order of this `DeliveryKind`."""
    return key if (key := f"{delivery_kind}_{state}") in STATES else state


def refusal_text(refusal: Refusal) -> str:
    """Return the untranslated message for an error. `refusal.values` fills in its placeholders."""
    if refusal.code == "insufficient_stock" and any(error.code == "unknown_product" for error in refusal.errors):
        return N_("A variant in this order has been removed, so it has no stock. Refund the customer instead.")
    return refusal.text or REFUSALS.get(refusal.code, N_("This request could not be completed."))


def page_text(refusal: Refusal, names: Container[str]) -> str:
    """Return the error summary for a page whose form contains the fields `names`."""
    if refusal.code in _VALIDATION_CODES and not any(field_name(error) in names for error in refusal.errors):
        return N_("Some details are not valid. Please check your entries.")
    return refusal_text(refusal)


def failure_text(flow: str, failure: str) -> str:
    failures = _ACCOUNT_FAILURES if flow == "account" else PAYMENT_FAILURES
    return failures.get(failure, N_("The payment failed."))


def field_text(refusal: Refusal, name: str, value: str) -> str:
    """Return the error message for a field of a rejected form, or an empty string if it is valid."""
    if _FIELD_BY_CODE.get(refusal.code) == name or (name == "coupon" and refusal.code.startswith("coupon_")):
        return refusal_text(refusal)
    error = next((error for error in refusal.errors if field_name(error) == name), None)
    if error is None:
        return ""
    if not value.strip() and "password" not in name and error.code not in ("percent_or_amount", "stock_changed"):
        return N_("This field is required.")
    if refusal.code not in _VALIDATION_CODES:
        return refusal_text(refusal)
    if name == "email":
        return N_("Enter a valid email address.")
    return _FIELD_ERRORS.get(error.code, N_("Enter a valid value."))


def has_field_error(refusal: Refusal | None, name: str) -> bool:
    return refusal is not None and any(field_name(error) == name for error in refusal.errors)


def field_name(error: FieldError) -> str:
    """Return the form field name for an error, based on the last segment of its JSON pointer."""
    name = error.pointer.rpartition("/")[2].replace("~1", "/").replace("~0", "~")
    return (BILLING if error.pointer.startswith("/bill_to/") else "") + name


def device_name(user_agent: str) -> str:
    """Summarise a User-Agent as, for example, "Firefox, Linux". Return it unchanged if it is not recognised.

    The order of the entries matters, because browsers also list the ones they are derived from.
    """
    browsers = {"Edg": "Edge", "OPR": "Opera", "Firefox": "Firefox", "Chrome": "Chrome", "Safari": "Safari"}
    systems = {"Android": "Android", "iPhone": "iPhone", "iPad": "iPad", "Windows": "Windows", "Mac OS": "macOS"}
    systems["Linux"] = "Linux"
    matches = [
        next((name for token, name in names.items() if token in user_agent), "") for names in (browsers, systems)
    ]
    return ", ".join(matches) if all(matches) else user_agent


_ADJUSTMENT: Final = N_("This entry reallocates a credit note to the payment method actually used.")
# The title of each document kind, and the note printed below its totals.
DOCUMENTS: Final = {
    "invoice": (N_("Invoice"), N_("Paid in full. Thank you.")),
    "cancellation": (N_("Invoice cancellation"), N_("A new invoice replaces the cancelled one. No refund is due.")),
    "credit_note": (N_("Credit note"), N_("This amount is credited to you.")),
    "correction": (N_("Correction"), N_("This cancels the credit note referenced above.")),
    "loss": (N_("Loss"), N_("This amount was refunded twice.")),
    "recovery": (N_("Recovery"), N_("This duplicate refund has been recovered.")),
    "dispute_opened": (
        N_("Dispute opened"),
        N_("The customer's bank has charged back this amount. This is not a refund."),
    ),
    "dispute_won": (N_("Dispute won"), N_("The customer's bank has returned this amount to the shop.")),
    "dispute_lost": (
        N_("Dispute lost"),
        N_(
            "This amount will not be returned. It was deducted when the dispute was opened, so this entry counts as "
            "zero in lists, totals and the export."
        ),
    ),
    "adjustment_in": (N_("Adjustment"), _ADJUSTMENT),
    "adjustment_out": (N_("Adjustment"), _ADJUSTMENT),
}
