"""Request routing, retries and sessions."""
