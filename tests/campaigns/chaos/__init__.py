"""Chaos testing of the store: `make chaos MINUTES=20`, or `python -m tests.campaigns.chaos --help` for options.

Three nodes run as real processes. All peer and client traffic goes through a proxy that can hold, drop, delay or
throttle it. Faults are injected one at a time, in a seeded order, while clients run workloads whose histories are
checked. One client, the prober, writes continuously to measure unavailability. Start reading at `campaign.py`.
With `--lifecycle`, an operator's procedures take the place of the faults (`lifecycle.py`).

Faults that would need root or several machines are left to tests/campaigns/simulation: clock jumps, reordered or
corrupted packets, and power loss.
"""
