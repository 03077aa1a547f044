"""The gateway (`kvstore redis`), which serves the Redis protocol to clients and stores no data itself.

Begin with `gateway.py`. `connections/` reads the commands of a client, and `cluster/` sends them to the nodes.
`commands/` contains those that the gateway handles itself, and `scripts/` runs Lua.
"""
