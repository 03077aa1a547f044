"""Verification of access tokens: JWTs, their public keys, and revoked sessions. Begin with `tokens.py`."""
