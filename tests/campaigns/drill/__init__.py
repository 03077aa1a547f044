"""Operates the shop as deploy-systemd.md describes, while customers buy: `make verify NAME=deploy-drill`.

Each service has its own cluster on simulated machines, two of which also run the shop. Every port uses TLS, every
client has an access key, and nothing runs with `--insecure`. The drill checks that:

- Placing an order makes no request to the user service or its cluster.
- Every acknowledged order exists exactly once, and the audit is clean.
- No customer waits longer than a failover takes.
- No personal data or secret is readable in network traffic, data directories, backups, logs, metrics or command lines.
- Restoring an old backup does not bring back an erased account.
- After a move from one machine to three, the load balancer avoids exactly those machines that cannot take orders.
"""
