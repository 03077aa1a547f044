"""A fake payment provider with failure injection, run as a separate process by `python -m demo sandbox-psp`.

`app.py` defines the HTTP API and `acquirer.py` the operations. The shop loads `adapter.py` like any third-party
provider.
"""

from typing import Final

SANDBOX_PORT: Final = 8003
SANDBOX_URL: Final = f"http://127.0.0.1:{SANDBOX_PORT}"
# For --provider and PAYMENT_PROVIDERS: a card, a payment page and a QR code.
PROVIDERS: Final = tuple(f"demo.sandbox.adapter:open_sandbox{suffix}" for suffix in ("", "_page", "_qr"))
