"""The process that speaks Redis's protocol to clients (`kvstore redis`). It keeps no data.

Begin with `gateway.py`. `connections/` reads the commands of a client, and `cluster/` sends them to the nodes.
`commands/` has those that the gateway handles itself, and `scripts/` runs Lua.
"""
