"""The adapters of payment providers. Each implements `Provider` of `services/orders/payments/provider.py`."""
