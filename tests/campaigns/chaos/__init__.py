"""Chaos testing of the store: `make chaos MINUTES=20`, or `python -m tests.campaigns.chaos --help` for options.

Three nodes run as real processes. All peer and client traffic goes through a proxy that can hold, drop, delay or
throttle it. Faults are injected one at a time, in a seeded order, while clients run workloads whose histories are
checked. One client, the prober, writes continuously to measure unavailability. Backups, restores, compactions,
permission changes, a job queue and a Redis gateway run throughout.

| file | contents |
|---|---|
| `proxy.py` | the TCP proxy |
| `network.py` | runs and controls the proxy in a subprocess |
| `cluster.py` | a test cluster behind the proxy |
| `faults.py` | one class for each kind of fault |
| `schedule.py` | the order of the faults |
| `load.py` | the workers and the prober |
| `backups.py` | one-off backups to files |
| `features/` | the features that run alongside the workers, with their events and checks |
| `without.py` | the `kvstore` command with one protection disabled, for `--without` |
| `meter.py` | measurements and statistics |
| `campaign.py` | the main loop, and what counts as a violation |
| `report.py`, `plot.py` | the report's tables and plot |

The report is written to `build/chaos/report.md`. `test_partitions.py` and `test_under_load.py` in tests/cluster/faults
run short campaigns, and tests/selftests/chaos proves that a campaign can fail.

A campaign kills only its own processes, listens only on loopback, and needs no privileges. Faults that would need root
or several machines are left to tests/campaigns/simulation: clock jumps, reordered or corrupted packets, and power loss.
A hung disk is simulated inside the node's process (tests/cluster/programs/hanging_disk.py).
"""
