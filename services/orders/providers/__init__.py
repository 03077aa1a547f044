"""The adapters of payment providers. Each implements `Provider` of `services/orders/providers/provider.py`."""
