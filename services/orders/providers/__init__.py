"""Payment provider adapters. Each implements `provider.py` and must pass `contract_tests.py`."""
