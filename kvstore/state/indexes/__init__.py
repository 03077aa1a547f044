"""Indexes, which the state machine keeps right whoever writes. `protocol/indexes.py` describes their records.

- `upkeep.py` changes a record's entries in the same revision as the record. Every write path calls it.
- `steps.py` builds and drops an index, a few hundred records at a time, while writes continue.
- `reads.py` reads through an index, and hides its records from all other ranges.
- `../index_catalog.py` holds the definitions in memory.
"""
