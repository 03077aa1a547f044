"""`python -m demo shoppers`: simulated customers and staff who use the services over HTTP. Start with `simulation.py`.

`client.py` and `accounts.py` are also the API client of the demo's scenario and of the campaigns.

The seed determines the random choices, but outcomes also depend on the services' responses and vary between runs.
"""
