"""Long-running tests, one package each. `make verify` runs them all.

`verify/campaigns.py` lists their commands. `runner.py` provides option parsing, violations and reports.
"""
