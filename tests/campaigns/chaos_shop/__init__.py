"""Chaos testing of the whole shop: `make verify NAME=chaos-shop`, or `python -m tests.campaigns.chaos_shop --help`.

Each service has a three-node cluster. Two order services, a user service and two workers run against a mail server, a
fake Stripe and the sandbox provider, all three of which fail at random. Simulated shoppers compete for scarce stock,
while other users erase their accounts. Processes are killed with SIGKILL and restarted in a seeded order, and each
service and cluster also suffers a full outage.

After the last fault, the campaign waits for all jobs, places more orders, and reads back everything that was
acknowledged. It then restores an older backup of the orders, and audits both stores against each provider's books.

| file | contents |
|---|---|
| `shop.py` | starts the shop's processes |
| `kills.py` | the schedule of kills |
| `outages.py` | outages of a whole service or cluster, and what must keep working |
| `departing_users.py` | users who sign out and erase their accounts, which the order service must learn about |
| `provider.py` | controls and counts the sandbox provider's failures |
| `stripe_server.py`, `stripe_adapter.py` | an unreliable fake Stripe, and the shop's adapter for it |
| `late_events.py` | late payments, refunds that fail later, disputes and fraud warnings |
| `restore.py` | restores an older backup, and performs the admin's recovery steps |
| `books.py`, `emails.py` | checks of the providers' books and of the emails |
| `scenarios.py` | counts the scenarios that the campaign covered |
| `campaign.py` | the main loop, and what counts as a violation |

The report is written to `build/chaos-shop/report.md`. `tests/cluster/faults/test_shop_under_kills.py` runs a short
campaign. For network and disk faults, see `tests/campaigns/chaos`.
"""
