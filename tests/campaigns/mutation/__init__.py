"""Mutation testing puts one small fault at a time into the code. Does a test notice? (docs/develop/testing.md)

`make verify NAME=mutation` runs it. These are the parts:

- `scope.py`: the modules that get faults, and the tests that may notice them.
- `mutants.py`: the faults, as `mutmut` makes them from the source.
- `session.py`: a pytest session that collects the tests only once, and forks a process for each fault.
- `reach.py`: which test runs which lines, so that only the tests that run a fault's line are tried.
- `accepted.toml`: the faults that may survive, each with its reason.
- `campaign.py`, `report.py`: the run, and its output.
"""
