"""Verification of access tokens: JWTs, their public keys, and revoked sessions. Start with `tokens.py`."""
