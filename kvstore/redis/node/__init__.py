"""The part of Redis support that runs inside each node.

Start with `extension.py`, which implements the store's extension interface (`state/extension.py`). `commands.py`
authorises and runs blocks of commands, and `permissions.py` summarises what an access key may do. `time.py` and
`clock.py` provide the clock for key expiry, `counts.py` counts keys, and `changes.py` reports changes to gateways.
"""
