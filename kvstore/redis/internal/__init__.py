"""Commands that only a gateway may send, for scripts, uploads, blocking and expiry. `expiry.py` is the simplest."""
