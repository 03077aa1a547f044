"""A chaos campaign: real processes under faults for some minutes, started with `make chaos MINUTES=20`.
`python -m tests.campaigns.chaos --help` lists the options.

Three nodes run as processes on loopback. All connections between them, and those of clients, go through a proxy that
can hold, lose, delay or slow the data. Clients run workloads whose responses can be checked. One client, the prober,
writes all the time: the unavailability is its longest wait. Faults follow one after the other. The seed chooses them.
Meanwhile backups, restores, compactions, changes of rights, a queue and a gateway go on, with events of their own.

| file | content |
|---|---|
| `proxy.py` | the TCP proxy, with a rule for each ordered pair of parties |
| `network.py` | runs the proxy as a process, and gives it commands |
| `cluster.py` | the nodes: `tests/support/rig/cluster.py`, behind the proxy |
| `faults.py` | the faults, a class for each kind |
| `schedule.py` | the order of the faults |
| `load.py` | the workers, their epochs, and the prober |
| `backups.py` | single backups into files |
| `features/` | the features that run beside the workers, with their events and checks |
| `without.py` | the `kvstore` command without one protection, for `--without` |
| `meter.py` | the measurements, and the calculations with them |
| `campaign.py` | runs everything, and decides what a violation is |
| `report.py` `plot.py` | the tables and the plot of the report |

`tests/campaigns/runner.py` runs it, and writes `build/chaos/report.md`. `make test` runs short parts of a campaign:
tests/cluster/faults has `test_partitions.py` and `test_under_load.py`. `tests/selftests/chaos/test_campaign.py` shows
that a campaign can fail.

A campaign kills only processes that it started, listens only on loopback, and needs no privileges. Some faults would
need root or other machines: clocks that jump, packets that are reordered or corrupted below TCP, and power loss (see
tests/support/fakes/power_loss.py). The simulation (tests/campaigns/simulation) has them. A disk that hangs is imitated
inside the node's process (tests/cluster/programs/hanging_disk.py).
"""
