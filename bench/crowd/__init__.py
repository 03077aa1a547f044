"""`python -m bench crowd`: more visitors arrive than the shop can serve, and they keep arriving."""
