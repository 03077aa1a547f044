"""The whole shop under faults for some minutes: `make verify NAME=chaos-shop`, or
`python -m tests.campaigns.chaos_shop --help`.

Each service has a cluster of three nodes. There are two order services, one user service, two workers, a mail server,
a fake of Stripe and the sandbox provider. The last three fail by chance. Simulated shoppers try to buy
more than there is, and others erase their accounts. Meanwhile processes of all kinds are killed (SIGKILL) and started
again. The seed chooses them. Each service and each cluster is also down as a whole. Then the faults end. The campaign
waits until all work is done, places more orders, and reads everything back that was acknowledged. Then an older backup
of the orders is restored. The auditor checks both stores and each provider's books.

| file | content |
|---|---|
| `shop.py` | the processes, and functions to kill them |
| `kills.py` | the order of the kills |
| `outages.py` | when a whole service or cluster is down, and what must go on meanwhile |
| `leavers.py` | shoppers who end sessions and erase accounts, and the check that orders learns of each |
| `provider.py` | controls the provider's failures, and counts them |
| `stripe_server.py`, `stripe_adapter.py` | a Stripe that fails and forgets keys, and the shop's adapter for it |
| `late_money.py` | money that arrives late, refunds that fail later, disputes, and warnings of fraud |
| `restore.py` | the restore of an older backup, and the admin's work after it |
| `books.py`, `mails.py` | the checks of all providers' books together, and of the emails |
| `kinds.py` | counts each kind of sale and of trouble |
| `campaign.py` | runs everything, and decides what a violation is |

`tests/campaigns/runner.py` runs it, and writes `build/chaos-shop/report.md`.
`tests/cluster/faults/test_shop_under_kills.py` runs a short campaign. Faults of networks and disks are in
`tests/campaigns/chaos`.
"""
