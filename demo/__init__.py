"""The demonstration of the shop: `make run` and `python -m demo`. `services/` does not import it, and no deployment
contains it.

Begin with `command.py`, or with `run.py`, which starts the Procfile. `scenario/` is what `make run` shows in the
terminal, and `page/` what it adds to the pages. `sandbox/` is a payment provider for tests, `seed/` has test data, and
`shoppers/` simulates customers and staff.
"""
