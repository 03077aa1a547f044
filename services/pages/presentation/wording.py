"""The words for the codes of the services: states, events, refusals, and reasons for attention.

`N_` marks a message for the catalogue. It is translated when it is shown. If a newer service sends a code that is
missing here, a refusal gets a general sentence. A page never shows the service's own words for a refusal.
"""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from services.contracts.api_keys import API_KEY_IDS as API_KEY_IDS
from services.contracts.orders import CLAIM_DAYS as CLAIM_DAYS
from services.pages.visitor.backend import Refusal
from services.shared.problems import FieldError


def N_(message: str) -> str:  # noqa: N802  # gettext's name for this
    return message


BILLING: Final = "billing_"  # the names of the fields of a billing address begin with it
# The name of a state, and the colour of its badge. Orders and their parts share some states.
STATES: Final = {
    "pending_payment": (N_("Not paid"), "warn"),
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
    "due_on_delivery": (N_("To be paid on delivery"), "info"),
    "capturing": (N_("Capturing"), "info"),
    "partially_captured": (N_("Partially paid"), "warn"),
    "captured": (N_("Paid"), "good"),
    "voiding": (N_("Releasing"), "warn"),
    "voided": (N_("Released"), "plain"),
    "failed": (N_("Failed"), "bad"),
    "pending": (N_("On its way"), "info"),
    "open": (N_("Not sent yet"), "warn"),
    "settled": (N_("Refunded"), "good"),
    "withdrawn": (N_("Withdrawn"), "plain"),
    "succeeded": (N_("Sent"), "good"),
    "settled_outside": (N_("Paid manually"), "good"),
    "shipped": (N_("Shipped"), "info"),
    "delivered": (N_("Delivered"), "good"),
    "pickup_shipped": (N_("Ready for pickup"), "info"),
    "pickup_delivered": (N_("Picked up"), "good"),
    "lost": (N_("Lost"), "bad"),
    "returned_to_sender": (N_("Returned to sender"), "warn"),
    "requested": (N_("Requested"), "warn"),
    "approved": (N_("Approved"), "info"),
    "rejected": (N_("Rejected"), "plain"),
    "partially_received": (N_("Partially received"), "warn"),
    "received": (N_("Received"), "good"),
    "closed": (N_("Closed"), "plain"),
}
# An event of a part is told as "Parcel 1: Shipped".
PARTS: Final = {
    "payment": N_("Payment %(number)s"),
    "grant": N_("Refund %(number)s"),
    "refund": N_("Payout %(number)s"),
    "shipment": N_("Parcel %(number)s"),
    "return": N_("Return %(number)s"),
}
ORDER_EVENTS: Final = {
    "order.pending_payment": N_("Awaiting payment"),
    "order.confirmed": N_("The order is confirmed"),
    "order.completed": N_("The order is completed"),
    "order.cancelling": N_("The order is being cancelled"),
    "order.cancelled": N_("The order is cancelled"),
    "order.expired": N_("The payment deadline has passed"),
    "order.lines_cancelled": N_("Items were cancelled"),
    "order.lines_lost": N_("Items were lost in transit"),
    "order.invoice_reissued": N_("The invoice was cancelled and issued again"),
    "order.dispute_opened": N_("The payment was disputed at the bank"),
    "order.dispute_won": N_("The dispute was decided in the shop's favour"),
    "order.dispute_lost": N_("The dispute was decided in the customer's favour"),
    "order.email_changed": N_("The email address was corrected"),
    "order.link_revoked": N_("The order link was replaced"),
    "order.handed_over": N_("The order was passed to the warehouse"),
    "order.address_changed": N_("The delivery address was changed"),
    "order.needs_attention": N_("The order needs attention"),
    "order.email_confirmed": N_("The email is confirmed"),
    "order.withdrawal_received": N_("Withdrawal received"),
    "order.withdrawal_decided": N_("Withdrawal processed"),
    "order.attended": N_("Staff have handled the order"),
}
# These events would tell a customer nothing.
EVENTS_FOR_STAFF: Final = frozenset(
    {"order.needs_attention", "order.attended"}
    | {f"payment.{state}" for state in ("created", "authorising", "unknown", "authorised", "capturing", "voiding")}
)
SCOPES: Final = {
    "events:read": N_("Follow events"),
    "orders:read": N_("Read orders, with addresses and emails"),
    "orders:ship": N_("Ship orders"),
    "orders:metadata": N_("Read and change the metadata of orders"),
    "stock:write": N_("Read and change stock"),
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
    "capture": N_("Payments to capture"),
    "shipment": N_("Orders to ship"),
    "cancellation": N_("Refunded goods to cancel"),
    "transfer": N_("Pending bank transfers"),
    "return_goods": N_("Returns in transit"),
    "delivery": N_("Shipments in transit"),
}
ATTENTION: Final = {
    "late_capture": N_("The money arrived after the order was closed. Check that it was refunded."),
    "refund_failed": N_("A refund has failed. Retry it, pay it in another way, or withdraw it."),
    "refund_by_hand": N_("Send the refund to the customer yourself. Then press “Mark as paid elsewhere” at the order."),
    "refund_unclear": N_("The upgrade could not tell what this order still owes. Check its refunds, and correct them."),
    "refund_incomplete": N_("Cancelled or returned items may not be fully refunded. Refund any remainder first."),
    "lost_after_refund": N_("The missing items may already be refunded. Cancel them, or release the hold to reship."),
    "unreserved": N_("This cash on delivery order exceeds the reservation limit. Accept it, or cancel it."),
    "paid_without_stock": N_("The transfer arrived while the items were sold out. Mark it as paid, or refund it."),
    "email_correction_lost": N_("A restore brought back a wrong email address. Correct it again to resume emails."),
    "pickup_withdrawn": N_("The customer has withdrawn. If the items were never collected, receive the return now."),
    "replacement_failed": N_("A free replacement did not arrive. Send another one, or refund the items."),
    "paid_twice": N_("The customer also paid an attempt that had ended. Refund that money at the provider."),
    "own_order": N_("A member of staff has decided on their own order. Check its prices, coupon and payments."),
    "partly_paid": N_("Only a part of the money was captured. Cancel the goods that are not paid, or the order."),
    "capture_refused": N_("The provider refused to capture the money. Capture it again, or cancel the order."),
    "hold_lost": N_("The payment authorisation has expired. The customer has to pay again."),
    "refunded_at_provider": N_("Somebody refunded money at the provider. Check that before you ship."),
    "charged_back": N_("The customer's bank took the money back. Check that before you ship."),
    "given_twice": N_("The customer got the same money back twice. Ask the provider."),
    "payment_risky": N_("The payment provider suspects fraud. Check the payment there before you ship."),
    "fraud_warning": N_("The bank reports that the card may be stolen. If you refund now, you may avoid a chargeback."),
    "payment_inquiry": N_("The customer's bank asks about the payment. Answer it at the provider before you ship."),
    "customer_blocked": N_("The customer's account or email is blocked. Cancel the order, or release it."),
    "held_by_staff": N_("Staff have put the order on hold. The notes may say why."),
    "changed_after_release": N_(
        "The address or the payment has changed since the order was released. Check it again before you ship."
    ),
    "withdrawal": N_("A withdrawal needs a decision. Check its sender and the withdrawal period."),
    "withdrawn_by_customer": N_("The customer has withdrawn. Confirm or close the withdrawal, or cancel the items."),
    "money_came_back": N_("A refund that somebody made at the provider has failed. Check the refunds."),
    "dispute_won": N_("You have won the dispute, and have the money again. Paused refunds are paid out now."),
    "dispute_lost": N_("You have lost the dispute. Cancel unshipped goods, so that a credit note corrects their tax."),
    "document_failed": N_("An invoice or a credit note could not be made. Have the cause removed, then run its job."),
    "address_erased": N_("The customer's address is erased. Cancel any unshipped units, and check the refunds."),
}
OWNER_EMAILS: Final = {
    "orders": N_("New orders"),
    "cancellations": N_("Cancelled orders"),
    "returns": N_("Return requests"),
    "attention": N_("Chargebacks, holds, and other orders that need attention"),
    "alarms": N_("Alerts about the whole shop"),
}
ALERTS: Final = {
    "unpaid_orders": N_("Unpaid orders kept a customer from buying. Cancel those that look fake."),
    "damaged_record": N_(
        "A stored record is damaged, so a list, an export or a figure may lack it. The service's log names the record."
    ),
    "unpaid_mails": N_(
        "There were too many emails about unpaid orders, so the shop held some back. Check these orders."
    ),
    "unknown_payment": N_("A payment provider has money for an order that the shop does not know."),
    "backup_failed": N_(
        "The backup has stopped, or its check has failed. Check the disk of the backups, and read their log."
    ),
    "backup_on_same_disk": N_(
        "The backups are on the shop's own disk. Set BACKUP_DIRECTORY to another disk, and check that it is mounted."
    ),
    "disk_full": N_("The disk of the shop or of its backups is nearly full. Free some space."),
    "declined_cards": N_(
        "Unusually many cards were declined within an hour. Somebody may be testing stolen cards: check the payments"
        " at your provider."
    ),
    "account_emails": N_(
        "Unusually many emails about accounts were sent within an hour. Somebody may be using the shop to send spam:"
        " check the newest accounts."
    ),
    "stock_short": N_(
        "A stock count found fewer units than open orders need. Restock these products, or cancel orders."
    ),
    "api_key_created": N_("An admin has created an API key. If you did not expect this, check the list of keys."),
    "owner_email_removed": N_(
        "The address for emails to the owner was removed, because the person who saved it may no longer be an admin."
        " Check it under “Setup”."
    ),
    "unmatched_withdrawal": N_(
        "A withdrawal could not be added to an order. Open “Withdrawals” in the back office, because a refund may be"
        " due within 14 days."
    ),
    "restored": N_("The shop was restored from a backup. The changes since that backup are lost."),
}
JOB_KINDS: Final = {
    "payment": N_("Send a payment to the provider"),
    "refund": N_("Send a refund to the provider"),
    "expire": N_("End an unpaid order"),
    "trim-unreserved": N_("End an unpaid order"),
    "failed-documents": N_("Issue an invoice or a credit note that has failed"),
    "hold-blocked": N_("Put the orders of a blocked customer on hold"),
    "match-withdrawal": N_("Add a withdrawal to its order"),
    "old-parcels": N_("Mark old parcels as delivered"),
    "check-email-correction": N_("Check a corrected email address"),
    "forget-guest": N_("Remove an erased customer from the orders"),
    "forget-customer": N_("Remove an erased customer from the orders"),
    "reconcile": N_("Compare payments with the provider's books"),
    "unknown-payment": N_("Compare payments with the provider's books"),
    "list-payments": N_("Compare payments with the provider's books"),
    "changes": N_("Compare payments with the provider's books"),
    "users.forget-activity": N_("Remove the activity of an erased customer"),
    **dict.fromkeys(("users.mail", "order-mail", "order-mails"), N_("Send an email")),
}
# The subject of these jobs begins with the id of an order.
JOBS_OF_ORDERS: Final = ("payment", "refund", "expire", "failed-documents")
PAYMENT_FAILURES: Final = {
    **dict.fromkeys(("other", "stolen_card"), N_("The bank declined the card.")),
    "action_refused": N_("The payment was not confirmed at the bank."),
    "insufficient_funds": N_("The card has insufficient funds."),
    "insufficient_credit": N_("Your store credit does not cover the total."),
    "expired_card": N_("The card has expired."),
    "hold_lost": N_("The payment authorisation has expired."),
}
# The titles of the providers that come with the shop.
PROVIDERS: Final = {
    "bank_transfer": N_("Bank transfer"),
    "cash_on_delivery": N_("Cash on delivery"),
    "stripe": N_("Card or wallet"),
    "store_credit": N_("Store credit"),
}
N_("Card")  # a usual title of a provider
PAYMENT_FLOWS: Final = {
    "redirect": N_("Pay securely on the payment provider's page"),
    "qr": N_("Scan a QR code with your phone"),
    "account": N_("Pay with your store credit balance"),
    "transfer": N_("We ship once your payment arrives"),
    "on_delivery": N_("Pay when you receive your order"),
}
# The labels of the postal code and the region, by their kinds in google-i18n-address.
ADDRESS_LABELS: Final = {"zip": N_("ZIP code"), "state": N_("State or territory"), "province": N_("Province")}
LINE_PROBLEMS: Final = {
    "product_unavailable": N_("This product is no longer for sale. Remove it."),
    "product_changed": N_("This product has changed. Press Update if you still want it."),
    "mixed_currencies": N_("This product is sold in a different currency. Please remove it."),
    "total_too_large": N_("The total is too large for one order. Reduce the quantity."),
    "too_many_pieces": N_("This quantity exceeds the limit per order. Please reduce it."),
    "insufficient_stock": N_("Not enough stock. Please reduce the quantity or remove the item."),
}

_UNAVAILABLE: Final = N_("The shop is unavailable at the moment. Try again in a few seconds.")
_LATER: Final = N_("There were too many attempts. Wait a few minutes, then try again.")
_OF_FIELDS: Final = ("invalid_body", "unusable_value")  # the error of each field says what is wrong
_MARKED: Final = N_("Please correct the highlighted field.")
_CHANGED: Final = N_("Your cart or a price has changed. Check the new total, then order again.")
_OUTDATED: Final = N_("This page was out of date. Please review it and try again.")
REFUSALS: Final = {
    # of the pages themselves
    "users_unavailable": N_(
        "Accounts are not available at the moment. While you are still signed in, you can go on with orders."
    ),
    "orders_unavailable": N_(
        "Products, carts and orders are not available at the moment. You can still sign in and manage your account."
    ),
    "foreign_form": N_("This form has expired. Reload the page, and make sure that cookies are enabled."),
    "waited_form": N_("It is your turn now. Enter your password, and send the form again."),
    "stale_form": N_(
        "Nothing was done, because you have signed in or out meanwhile. Check the form, and send it again."
    ),
    "no_cookie": N_("Nothing was done, because your browser sent no cookie. Allow cookies, and send the form again."),
    "needs_https": N_(
        "This address is not encrypted, so you cannot sign in or order here. Open the shop with https://, or at"
        " 127.0.0.1 on its own computer."
    ),
    "held_form": N_("Here is what you have typed. Check it, choose any files again, and send the form."),
    "outdated_form": _OUTDATED,
    "no_quantity": N_("Choose at least one item."),
    "sku_taken": N_("A product with this SKU already exists."),
    "handle_taken": N_("Another product already uses this URL handle."),
    "no_variants": N_("A product needs at least one variant. To stop selling it, switch off “For sale”."),
    "product_too_large": N_(
        "The product would be too large. Shorten its description, or use fewer variants or images."
    ),
    "category_taken": N_("A category with this name already exists here."),
    "category_not_empty": N_("This category has subcategories. Move or delete them first."),
    "too_many_categories": N_("There would be too many categories, or too many levels of them."),
    "invalid_link": N_(
        "This link is not complete, is too old, or was replaced. Open the link in the newest email about your order."
        " A new one may take some minutes to come. If that does not help, please contact the shop."
    ),
    "refund_owed": N_("Nothing is erased, because we may have to ask you about a refund. Try again when it is paid."),
    "not_quoted": N_("We have updated your total. Please review it and place your order."),
    "shipping_not_quoted": N_(
        "We have updated the total for your shipping method. Please check it and place your order."
    ),
    # of the services
    "shipping_method_unavailable": N_(
        "Your shipping method has changed or is no longer available. Nothing has been ordered. Please choose again."
    ),
    "country_not_served": N_("We do not deliver to this country. Choose another one."),
    "no_tax_rate": N_("We cannot sell one of these products to this country. Choose another country, or ask the shop."),
    "no_shipping_rate": N_(
        "We cannot ship these goods to this country. Reduce the quantity, or choose another country."
    ),
    "coupon_unknown": N_("This coupon code is not valid."),
    "coupon_expired": N_("This coupon is not valid at this time."),
    "coupon_used_up": N_("This coupon has reached its usage limit."),
    "coupon_not_applicable": N_("This coupon does not apply to your cart. It may require a higher order amount."),
    "coupon_needs_account": N_("Sign in to use this coupon."),
    "coupon_throttled": N_("You have tried too many codes. Wait a few minutes, or order without a coupon."),
    "payment_needs_account": N_("Sign in to use this payment method."),
    "amount_too_small": N_("The total is too low for this payment method. Choose another one."),
    "payment_method_unavailable": N_("This payment method is not available for this order. Choose another one."),
    "not_found": N_("This page does not exist, or you do not have access to it."),
    "forbidden": N_("You do not have permission to do this."),
    "malformed_request": N_("The request is not valid. Open the page again."),
    **dict.fromkeys(_OF_FIELDS, _MARKED),
    "invalid_parameter": N_("This search is not valid. Please check your entries."),
    "body_too_large": N_("This is too large. An image may have at most 8 MiB, and a file of products 64 MiB."),
    "invalid_file": N_(
        "This is not a product file of Shopify, of WooCommerce, or of this shop. Choose a CSV file whose first row "
        "names the columns."
    ),
    "import_running": N_("Another import is running. Wait until it has finished, or stop it."),
    "invalid_picture": N_("This file cannot be used. Choose a JPEG, PNG or WebP image of at most 25 megapixels."),
    "order_changed": N_(
        "The order has changed since you opened it, so nothing was done. Check it as it is now, and send the form"
        " again."
    ),
    "refund_unclear": N_("Choose one: products and shipping costs, or goodwill, or all that is left."),
    "precondition_failed": N_(
        "Somebody else has changed this meanwhile, so nothing was saved. Open the page in another tab to see that"
        " change. If you send the form again, it replaces the change."
    ),
    "idempotency_key_reused": _OUTDATED,
    "order_state": N_("This is no longer possible for this order."),
    "wrong_credentials": N_("Incorrect email or password."),
    "wrong_password": N_("Incorrect password."),
    "code_required": N_("Type your password again, and the code from your authenticator app."),
    "wrong_code": N_("The code is wrong, or it was used before. Wait for the next one."),
    "no_enrolment": N_("The setup has expired. Set up two-factor authentication again."),
    "own_account": N_("Another admin has to do this."),
    "common_password": N_("This password is too easy to guess. Choose another one."),
    "email_taken": N_("An account with this email already exists."),
    "account_blocked": N_("This account has been suspended. Please contact us."),
    "invalid_mail_token": N_("This link was used or has expired, or it is for another account. Ask for a new one."),
    "too_many_addresses": N_("You cannot save more addresses. Delete one first."),
    "email_not_confirmed": N_("This person must first set a new password with a link from an email."),
    "last_admin": N_("The shop needs at least one admin."),
    "admin_account": N_("This account is an admin. Give it another role first."),
    "product_unavailable": N_("This product is no longer for sale."),
    "insufficient_stock": N_("The requested quantity is not available."),
    "too_many_pieces": N_("This quantity exceeds the limit per order. Please reduce it."),
    "too_many_lines": N_("Your cart is full. Please check out or remove an item."),
    "unpaid_limit": N_("One of these products is limited for each customer. Pay or cancel your open order first."),
    "email_not_verified": N_(
        "To use this payment method, verify your email address in your account settings and order with that address."
    ),
    "mixed_currencies": N_("All products of a cart must have the same currency."),
    "cart_ordered": N_("This cart has already been ordered. You can find the order in your account."),
    "payment_in_progress": N_("A payment is already in progress. Please wait for it to finish."),
    "too_many_declines": N_("Too many cards were declined. Try again in an hour, or pay in another way."),
    "too_many_payments": N_("There were too many attempts to pay. Cancel the order, and order again."),
    "not_in_order": N_("A quantity is too large. Check the numbers in the form."),
    "too_many_reissues": N_("This invoice cannot be issued again. Correct it outside the shop."),
    "no_e_invoice": N_("There is no e-invoice for this document. Please print its page."),
    "documents_waiting": N_("Some invoices of these days have no number yet. Check that a worker is running."),
    "limit_below_uses": N_("More orders have this coupon already. To end it, switch it off."),
    "country_fixed": N_("Tax and shipping were calculated for another country. Cancel the order, and order again."),
    "unknown_product": N_("Product not found."),
    "stock_too_large": N_("The stock cannot be this large."),
    "total_too_large": LINE_PROBLEMS["total_too_large"],
    "cart_empty": N_("Your cart is empty."),
    "too_many_carts": N_("You have too many carts. Order one of them first."),
    "refund_amount_required": N_("An earlier refund may cover these items. Enter the amount to refund now."),
    "invalid_tracking_file": N_("Upload a CSV file with a column named “Tracking number” and 1 to 1,000 rows."),
    "nothing_selected": N_("Select at least one order."),
    "refund_outstanding": N_("The shop still owes an earlier refund. Pay that one, or confirm that this is another."),
    "too_many_pages": N_("The shop cannot have more pages. Remove one first."),
    "too_many_refunds": N_("The order cannot have more refunds."),
    "customer_erased": N_("The customer's data is erased, so nothing can be added to it."),
    "order_in_doubt": N_(
        "The shop is checking its orders after a fault. Try again later, or ask the shop to cancel this one."
    ),
    "restore_changed": N_("This restore is confirmed, or another one has followed. Check the page again."),
    "order_held": N_("The order is on hold. Open it to see why."),
    "not_paid": N_("These goods are not paid yet."),
    "no_delivery_address": N_("The order has no delivery address. Add one first."),
    "too_many_api_keys": N_("There are too many keys. Revoke one first."),
    "no_scope": N_("Select at least one permission."),
    "too_many_withdrawals": N_("Please withdraw from the entire order, or send us your withdrawal by email."),
    "too_many_notes": N_("The order cannot have more notes."),
    "amount_not_due": N_(
        "Another amount is due. If more has come, send the difference back. If less has come, wait for the rest."
        " Then mark the amount that is due."
    ),
    "amount_too_large": N_("The amount is too large."),
    "outcome_unknown": N_("The request timed out, but it may still have been processed."),
    "internal": N_("Something went wrong on our side. Please try again later."),
    **dict.fromkeys(("total_changed", "cart_changed", "product_changed"), _CHANGED),
    **dict.fromkeys(("store_full", "overloaded", "contended", "keys_unavailable", "search_not_ready"), _UNAVAILABLE),
    **dict.fromkeys(("provider_unavailable", "body_timeout"), _UNAVAILABLE),
    **dict.fromkeys(("rate_limited", "sign_in_throttled", "registration_throttled", "mail_throttled"), _LATER),
}
_FIELD_ERRORS: Final = {
    "no_house_number": N_("Is the house number missing? Add it, or confirm the address."),
    "invalid_name": N_("Use letters from A to Z, digits, dots and hyphens. At most 64."),
    "invalid_percent": N_("Enter a number such as 19 or 5.5."),
    "invalid_countries": N_("Choose the countries from the list."),
    "no_such_product": N_("No product for sale has this name or SKU."),
    "too_many_featured": N_("The list is full. Remove an entry first."),
    "rate_twice": N_("One of these countries has a rate of this class with the same start already."),
    "taxed_export": N_("A country has either tax rates, or is for export."),
    "days_reversed": N_("The longest delivery time cannot be less than the shortest."),
    "pickup_abroad": N_("Local pickup is only possible in the shop's own country."),
    "period_too_long": N_("Choose a shorter period."),
    "needs_home_tax": N_("First add a tax rate. The shop's own country cannot be for export."),
    "percent_or_amount": N_("Enter either a percentage or an amount."),
    "ends_too_early": N_("The end must come after the start."),
    "invalid_code": N_("Use letters from A to Z, digits and hyphens. At most 40."),
    "code_taken": N_("A coupon with this code already exists."),
    "needs_responsible_person": N_("The responsible person must be in the EU."),
    "invalid_net_quantity": N_("Enter a number and a unit, such as 750 ml, 1.5 kg, 20 m or 2 m²."),
    "needs_tax_id": N_("Enter a VAT ID or a tax number."),
    "invalid_number": N_("Enter a whole number."),
    "invalid_amount": N_("Enter an amount such as 12.50, without thousands separators."),
    "invalid_phone": N_("Enter a phone number with its area code. Start international numbers with +."),
    "invalid_postal_code": N_("Enter a valid postal code for this country."),
    "other_region": N_("This postal code belongs to another state or province. Check both."),
    "invalid_region": N_("Enter a valid region for this country."),
    "duplicate": N_("This is there twice. Each option needs its own name, and each variant its own SKU and values."),
    "too_many_variants": N_("A product can have at most 250 variants."),
    "count_and_delta": N_("Enter either a quantity to add or a count, not both."),
    "stock_of_variants": N_("Each variant has its own stock. Empty this field and save. Then add units to each."),
    "other_digits": N_("This currency has another number of decimals. Type one price for all variants."),
}
# These refusals are about one field, though they do not name it.
_FIELD_OF: Final = {"email_taken": "email"}

# For each legal page: its title, and what its writer should put into it.
LEGAL_TEXTS: Final = {
    "terms": (N_("Terms of sale"), N_("Say when a sale is binding, how customers pay, and when you deliver.")),
    "returns": (N_("Returns policy"), N_("Say how long customers can return goods, and who pays the postage.")),
    "privacy": (N_("Privacy policy"), N_("Say which data you keep, why and how long, and who else gets it.")),
    "imprint": (N_("Legal notice"), N_("Say who runs the shop: name, address, email, phone and register number.")),
}


def refusal_text(refusal: Refusal) -> str:
    """Return the message for a refusal."""
    return refusal.text or REFUSALS.get(refusal.code, N_("This request could not be completed."))


def page_text(refusal: Refusal, names: Container[str]) -> str:
    """Return the message at the top of a page whose form has the fields with these names."""
    if refusal.code in _OF_FIELDS and not any(field_of(error) in names for error in refusal.errors):
        return N_("Some details are not valid. Please check your entries.")
    return refusal_text(refusal)


def failure_text(flow: str, failure: str) -> str:
    """Return the message for a payment that has failed."""
    failures = (
        {"insufficient_funds": N_("Your credit does not cover the amount.")} if flow == "account" else PAYMENT_FAILURES
    )
    return failures.get(failure, N_("The payment has failed."))


def field_text(refusal: Refusal, name: str, typed: str) -> str:
    """Return the message for one field of a refused form. It is empty if the field is right."""
    if _FIELD_OF.get(refusal.code) == name or (name == "coupon" and refusal.code.startswith("coupon_")):
        return refusal_text(refusal)
    error = next((error for error in refusal.errors if field_of(error) == name), None)
    if error is None:
        return ""
    if not typed.strip() and "password" not in name and error.code != "percent_or_amount":
        return N_("This field is required.")
    if refusal.code not in _OF_FIELDS:
        return refusal_text(refusal)
    if name == "email":
        return N_("Enter a valid email address.")
    return _FIELD_ERRORS.get(error.code, N_("Enter a valid value."))


def is_refused(refusal: Refusal | None, name: str) -> bool:
    """Return whether a refusal names this field."""
    return refusal is not None and any(field_of(error) == name for error in refusal.errors)


def field_of(error: FieldError) -> str:
    """Return the name of the field in a form. It is the last part of the pointer into the service's body."""
    name = error.pointer.rpartition("/")[2].replace("~1", "/").replace("~0", "~")
    return (BILLING if error.pointer.startswith("/bill_to/") else "") + name


def device_name(user_agent: str) -> str:
    """Return the browser and the system that a User-Agent names: "Firefox, Linux". Otherwise return the header.

    Browsers also name those from which they descend. So the order of the names matters."""
    browsers = {"Edg": "Edge", "OPR": "Opera", "Firefox": "Firefox", "Chrome": "Chrome", "Safari": "Safari"}
    systems = {"Android": "Android", "iPhone": "iPhone", "iPad": "iPad", "Windows": "Windows", "Mac OS": "macOS"}
    systems["Linux"] = "Linux"
    found = [next((name for mark, name in names.items() if mark in user_agent), "") for names in (browsers, systems)]
    return ", ".join(found) if all(found) else user_agent


_ADJUSTMENT: Final = N_("This books the amount of a credit note where its money really went.")
# The name of each kind of document, and the sentence below its sums.
DOCUMENTS: Final = {
    "invoice": (N_("Invoice"), N_("This amount is paid. Thank you.")),
    "cancellation": (N_("Invoice cancellation"), N_("A new invoice replaces the cancelled one. No refund is due.")),
    "credit_note": (N_("Credit note"), N_("This amount is credited to you.")),
    "correction": (N_("Correction"), N_("This cancels the credit note that it refers to.")),
    "loss": (N_("Loss"), N_("This amount was refunded twice.")),
    "recovery": (N_("Recovery"), N_("This duplicate refund has been recovered.")),
    "dispute_opened": (N_("Dispute opened"), N_("The customer's bank has taken this amount back. It is not a refund.")),
    "dispute_won": (N_("Dispute won"), N_("The customer's bank has returned this amount to the shop.")),
    "dispute_lost": (N_("Dispute lost"), N_("The bank keeps this amount, which it took when the dispute was opened.")),
    "adjustment_in": (N_("Adjustment"), _ADJUSTMENT),
    "adjustment_out": (N_("Adjustment"), _ADJUSTMENT),
}
