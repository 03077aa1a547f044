"""Records the cluster's state at each revision through a watch, independently of the backup code."""

from __future__ import annotations

from kvstore import Client, Record, Refused


async def latest_revision(kv: Client) -> int:
    return (await kv.range(b"any key")).revision


def fingerprint(record: Record) -> int:
    """Hash all fields of a record. A state's fingerprint is the sum over its records, so updating it is O(1)."""
    return hash(repr(record))


class Observer:
    """Maps each revision up to `revision` to its fingerprint, in `states`.

    If a compaction overtakes the watch, the observer rescans the store and skips the revisions in between.
    """

    def __init__(self) -> None:
        self.states: dict[int, int] = {}
        self.revision = 0

    async def run(self, kv: Client) -> None:
        while True:
            try:
                await self._follow(kv)
            except Refused as error:
                if error.code != "revision_compacted":
                    raise

    async def _follow(self, kv: Client) -> None:
        start_revision = await latest_revision(kv)
        records = {record.key: fingerprint(record) async for record in kv.scan(prefix=b"", revision=start_revision)}
        self.revision = start_revision
        state = self.states[start_revision] = sum(records.values())
        async with kv.watch(prefix=b"", from_revision=start_revision + 1) as watch:
            async for events in watch.revisions():
                for event in events:
                    state -= records.pop(event.key, 0)
                    if event.record is not None:
                        records[event.key] = fingerprint(event.record)
                        state += records[event.key]
                self.revision = events[0].revision
                self.states[self.revision] = state
