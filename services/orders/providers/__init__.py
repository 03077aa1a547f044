"""Payment providers. Start with `provider.py`, the interface. `stripe.py`, `credit.py` (store credit) and `offline.py`
(bank transfer, cash on delivery) implement it, and each adapter must pass `contract_tests.py`.
"""
