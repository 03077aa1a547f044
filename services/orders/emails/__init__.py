"""The emails about orders: to the customer, and summaries to the owner."""
