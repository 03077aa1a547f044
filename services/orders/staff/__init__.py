"""What staff need for their work on orders: search, statistics, and notes."""
