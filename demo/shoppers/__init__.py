"""`python -m demo shoppers`: simulated customers and staff who use the services over HTTP.

| file | content |
|---|---|
| `simulation.py` | starts and stops customers and staff |
| `customer.py` | a customer's visit, from browsing to returning an item |
| `staff.py` | restocking, prices, shipments, returns, and orders that need attention |
| `accounts.py` | shared customer accounts and their tokens |
| `client.py` | an HTTP client that retries requests and validates responses |
| `ledger.py` | records what the services acknowledged, and verifies it at the end |
| `tally.py` | counts requests, responses, outcomes and errors |

The seed determines the random choices, but outcomes also depend on the services' responses and vary between runs.
"""
