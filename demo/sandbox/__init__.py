"""A payment provider for tests (`python -m demo sandbox-psp`). It runs as its own process, and fails on demand.

`app.py` has its HTTP API, and `acquirer.py` its operations. The shop loads `adapter.py` as it loads any outside
provider.
"""

from typing import Final

SANDBOX_PORT: Final = 8003
SANDBOX_URL: Final = f"http://127.0.0.1:{SANDBOX_PORT}"
# For --provider and PAYMENT_PROVIDERS: a card, a payment page and a QR code.
PROVIDERS: Final = tuple(f"demo.sandbox.adapter:open_sandbox{way}" for way in ("", "_page", "_qr"))
