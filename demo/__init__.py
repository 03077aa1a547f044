"""The shop demo, run by `kvstore-shop demo` and `make run`. It is not deployed, and `services/` never imports it.

Start with `command.py`, or with `run.py`, which runs the Procfile. `scenario/` is the walkthrough that the demo
prints, and `page/` adds a demo page to the storefront. `sandbox/` is a fake payment provider, `seed/` generates test
data, and `shoppers/` simulates customers and staff.
"""
