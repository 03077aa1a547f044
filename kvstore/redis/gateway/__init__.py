"""The process that speaks Redis's protocol to clients (`kvstore redis`). It keeps no data.

Begin with `gateway.py`. `connection.py` reads the commands of a client, and `store.py` sends them to the cluster.
`commands/` has those that the gateway handles itself, and `scripts/` runs Lua.
"""
