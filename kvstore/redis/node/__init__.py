"""The part of Redis that runs inside each node of the store.

Begin with `extension.py`, which implements the store's interface (`state/extension.py`). `commands.py` runs blocks of
commands on the state, and `rights.py` checks permissions. `time.py` and `clock.py` provide the clock for key expiry,
`counts.py` counts the keys, and `changes.py` tells gateways what has changed.
"""
