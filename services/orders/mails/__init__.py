"""The mails about an order: received, how to pay, paid, shipped, refunded."""
