"""The tools of staff for orders: search, statistics, and notes."""
