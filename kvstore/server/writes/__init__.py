"""The leader's work between a checked write and the log. Begin with `batcher.py`, which packs writes into entries.

Before it, a write may meet the quota, a write intent (`intents.py`) and `screening.py`. `maintenance.py` has the
writes that the leader proposes by itself.
"""
