"""Commands that only a gateway sends, for scripts, uploads, blocking and expiry. `expiry.py` is the simplest."""
