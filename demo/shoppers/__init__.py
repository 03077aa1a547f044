"""Simulated customers and staff, who use the services over HTTP as people would: `python -m demo shoppers`.

| file | content |
|---|---|
| `simulation.py` | starts customers and staff, and ends the simulation |
| `customer.py` | a customer's visit, from the first look at products to a return |
| `staff.py` | deliveries, prices, shipments, returns, and orders that need attention |
| `accounts.py` | the accounts that customers share, and their tokens |
| `client.py` | sends a request until there is a response, and checks the response |
| `ledger.py` | remembers what the services have acknowledged, and checks it at the end |
| `tally.py` | counts requests, responses, outcomes and errors |

The seed decides what people want to do. The outcome also depends on the responses of the services, and so it differs
between two runs.
"""
