"""The gateway (`kvstore redis`), which serves the Redis protocol and stores no data itself.

Start with `gateway.py`. `connections/` reads commands from clients, and `cluster/` forwards them to the nodes.
`commands/` contains the commands that the gateway handles itself, and `scripts/` runs Lua.
"""
