"""Types shared between services: request and response bodies, states, addresses and currencies.

Nothing here accesses the store. Start with `states.py` (the state machines) and `orders.py`.
"""
