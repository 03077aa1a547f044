"""`python -m demo shoppers`: simulated customers and staff who use the services over HTTP. Start with `simulation.py`.

The seed determines the random choices, but outcomes also depend on the services' responses and vary between runs.
"""
