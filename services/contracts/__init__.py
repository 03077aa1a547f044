"""Types shared between services: request and response bodies, states, addresses and currencies. Nothing here reads a
store. Begin with `states.py` (the state machines) and `orders.py`.
"""
