"""The leader's write path, from a validated request to the log. Start reading at `batcher.py`.

Before it is batched, a write may be rejected by `quota.py` or `admission_control.py`, or delayed by `intents.py`.
The batcher rejects it if too many are waiting. `log_clock.py` timestamps the entries, and `maintenance.py` proposes the
leader's own writes.
"""
