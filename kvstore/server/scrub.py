"""Reads all data periodically (daily by default), to find latent damage while healthy copies still exist.

All replicas start a scrub at the same entry: the first whose log time falls in a new interval. Each node then:

1. Hashes its records and access keys as of that entry, and compares the digest with its peers
   (`raft/health/divergence.py`). A mismatch raises an alarm but is not repaired, because snapshots may have spread it
   to a majority long ago.
2. Reads its state and log from disk and verifies their checksums (`raft/health/integrity.py`).
"""

from __future__ import annotations

from kvstore.protocol.digests import PagedHash
from kvstore.raft.node import RaftNode
from kvstore.state.machine import Machine
from kvstore.system.env import Environment, Log
from kvstore.system.timing.countdown import Countdown

# A page takes about 2 ms, so a scrub uses a tenth of a core and hashes 25,000 records a second.
PAGE_RECORDS = 500
PAGE_INTERVAL_S = 0.02
_POLL_INTERVAL_S = 1.0
# Nodes may share storage, so each starts verifying at a random time within this fraction of the interval.
_STAGGER_FRACTION = 0.01


class Scrub:
    def __init__(self, env: Environment, raft: RaftNode, machine: Machine, log: Log) -> None:
        self._env = env
        self._raft = raft
        self._machine = machine
        self._log = log
        self._countdown = Countdown(env.scheduler.call_later)

    def start(self) -> None:
        self._countdown.start(_POLL_INTERVAL_S, self._hash_page, PagedHash())

    def stop(self) -> None:
        self._countdown.stop()

    def _hash_page(self, hasher: PagedHash) -> None:
        scan = self._machine.scrub.scan
        has_more = None
        if scan is not None and scan.records.is_open:  # installing a snapshot closes the scan
            try:
                records, has_more = scan.records.page(PAGE_RECORDS)
            except OSError as error:  # the storage layer has already recorded any damage
                self._log.error("scrub failed", error=str(error))
                self._raft.health.integrity.request()
        if scan is None or has_more is None:
            self._machine.scrub.scan = None
            self.start()
            return
        for record in records:
            hasher.add(record)
        if has_more:
            self._countdown.start(PAGE_INTERVAL_S, self._hash_page, hasher)
            return
        scan.records.close()
        self._machine.scrub.scan = None
        self._raft.health.divergence.on_scrubbed(scan.index, hasher.digest() + scan.access_digest)
        self._log.info("scrub has hashed all records", index=scan.index, records=hasher.count)
        self._countdown.start(
            self._env.rng.random() * _STAGGER_FRACTION * self._machine.scrub.interval_ms / 1000, self._verify
        )

    def _verify(self) -> None:
        self._raft.health.integrity.request()
        self.start()
