"""The HTTP layer beneath the endpoints: bodies, responses, event streams, and connection and rate limits."""
