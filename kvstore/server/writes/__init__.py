"""The leader's write path, from a validated request to the log. Begin with `batcher.py`, which packs writes into
entries.

Before that, a write may be refused by `quota.py` or `admission_control.py`, or wait for a write intent (`intents.py`).
`log_clock.py` timestamps the entries, and `maintenance.py` contains the writes that the leader proposes itself.
"""
