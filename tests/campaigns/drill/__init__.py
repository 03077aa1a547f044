"""Operates the shop as docs/operate/deploy.md describes, while customers buy: `make verify NAME=deploy-drill`.

Each service has its own cluster on simulated machines, two of which also run the shop. Every port uses TLS, every
client has an access key, and nothing runs with `--insecure`. Customers and the payment provider use a single public
address. While orders arrive, the drill renews all certificates, rotates an access key, upgrades each service
separately, stops the user service and its cluster, kills the leader, and replaces a lost machine. It checks that:

- Placing an order makes no request to the user service or its cluster.
- Every acknowledged order exists exactly once, and the audit is clean.
- No customer waits longer than a failover takes.
- No personal data or secret is readable in network traffic, data directories, backups, logs, metrics or command lines.
- Restoring an old backup does not bring back an erased account.
- After a move from one machine to three, the load balancer avoids exactly those machines that cannot take orders.

| file | content |
|---|---|
| `machines.py` | simulated machines: network namespaces on a bridge |
| `shop.py` | the deployment and its operational procedures |
| `versions.py` | a newer version of the shop to upgrade to |
| `proxy.py` | the load balancer |
| `buyers.py` | customers who order continuously, and their wait times |
| `capture.py` | packet capture |
| `leaks.py` | the search for personal data and secrets in files |
| `servers.py` | machines that run the commands in deploy.md and the units in `deploy/systemd` |
| `move.py` | the move from one machine to three |
| `drill.py` | the scenario and its checks |
"""
