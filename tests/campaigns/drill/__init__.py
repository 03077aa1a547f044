"""A team runs the shop for a few minutes as docs/operate/deploy.md says, while customers buy:
`make verify NAME=deploy-drill`.

Machines with addresses of their own have a cluster for each service, and two of them the shop. Every port uses TLS,
every client has an access key, and nothing is started with `--insecure`. Customers and the payment provider know one
address only. While orders arrive, all certificates are renewed, an access key gets a new secret, each service is
upgraded alone, users and its cluster are stopped, the leader is killed, and a machine is lost and replaced. The drill
checks:

- Placing an order makes no request to the user service or its cluster.
- Every order that a customer was told of is there once, and the auditor finds nothing.
- No customer had to wait for longer than a failover takes.
- No name, email, postal address, phone number, password or secret is readable on the wires, on the disks of the nodes,
  in backups, logs, metrics and command lines.
- An old backup does not bring back a customer who has erased the account since.
- A shop moves from one machine to three, and its load balancer then avoids exactly the machines that cannot sell.

| file | content |
|---|---|
| `machines.py` | machines: network namespaces that a bridge connects |
| `shop.py` | the programs on them, and the everyday work of the team |
| `versions.py` | a newer version of the shop, for the upgrades |
| `proxy.py` | the one address of the shop |
| `buyers.py` | customers who buy all the time, and how long they had to wait |
| `wires.py` | a copy of all that travels between the machines |
| `traces.py` | looks for personal data and secrets in files |
| `servers.py` | machines that run the commands of deploy.md and the units of `deploy/systemd` |
| `move.py` | the move from one machine to three |
| `drill.py` | the order of events, and the checks |
"""
