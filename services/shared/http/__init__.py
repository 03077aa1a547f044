"""The HTTP layer beneath the endpoints: bodies, responses, event streams, and connection and rate limits.

Start with `bodies.py` and `responses.py`.
"""
