"""Commands that only a gateway may send: for scripts, uploads and expiry. `expiry.py` is the simplest one."""
