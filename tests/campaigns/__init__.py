"""Long runs that search for faults, each in its own folder. `make verify` runs them all.

`verify/campaigns.py` lists their commands. `runner.py` has what they share: options, seed, violations and the report.
"""
