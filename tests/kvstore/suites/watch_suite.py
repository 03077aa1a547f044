"""Watch contract tests, shared by the embedded store and a real cluster (see `client_suite.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from bench.rig.patience import PATIENCE_S
from kvstore import Add, Client, Delete, Event, Put, Unavailable, Watch
from kvstore.client.coordination.watch import WINDOW_BYTES
from tests.kvstore.suites.client_suite import ClientSuite, KvFactory, assert_rejected, drop_connections


async def take(events: AsyncIterator[Event], count: int) -> list[Event]:
    async with asyncio.timeout(PATIENCE_S):
        return [await anext(events) for _ in range(count)]


async def take_revision(watch: Watch) -> tuple[Event, ...]:
    async with asyncio.timeout(PATIENCE_S):
        async for events in watch.revisions():
            return events
    raise AssertionError("the watch ended unexpectedly")


def key_value(event: Event) -> tuple[bytes, bytes | None]:
    return event.key, None if event.record is None else event.record.value


class WatchSuite(ClientSuite):
    async def test_events_are_delivered_once_and_in_order(self, kv: Client, prefix: bytes) -> None:
        async with kv.watch(prefix=prefix) as watch:
            for number in range(100):
                await kv.put(prefix + b"%d" % (number % 7), b"%d" % number)
            await kv.delete(prefix + b"3")
            await kv.put(b"outside/" + prefix, b"no")
            await kv.put(prefix + b"last", b"")
            events = await take(watch, 102)
        assert [key_value(event)[1] for event in events[:100]] == [b"%d" % number for number in range(100)]
        assert key_value(events[100]) == (prefix + b"3", None)
        assert events[100].deleted
        assert events[101].key == prefix + b"last"
        revisions = [event.revision for event in events]
        assert revisions == sorted(set(revisions))

    async def test_watch_covers_key_range_or_whole_store(self, kv: Client, prefix: bytes) -> None:
        async with (
            kv.watch(prefix + b"b") as key,
            kv.watch(prefix + b"b", prefix + b"d") as between,
            kv.watch(prefix + b"b", b"") as above,
            kv.watch(prefix=b"") as everything,
        ):
            for name in (b"a", b"b", b"b0", b"c", b"d"):
                await kv.put(prefix + name, b"")
            await kv.put(prefix + b"b", b"again")
            expected = {
                key: [b"b", b"b"],
                between: [b"b", b"b0", b"c", b"b"],
                above: [b"b", b"b0", b"c", b"d", b"b"],
                everything: [b"a", b"b", b"b0", b"c", b"d", b"b"],
            }
            for watch, names in expected.items():
                keys = [event.key for event in await take(watch, len(names))]
                assert keys == [prefix + name for name in names]

    async def test_transaction_events_are_delivered_together(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"old", b"0")
        async with kv.watch(prefix=prefix) as watch:
            await kv.txn(
                success=[
                    Put(prefix + b"a", b"1"),
                    Add(prefix + b"n", 5),
                    Delete(prefix + b"old"),
                    Put(b"elsewhere" + prefix, b""),
                ]
            )
            await kv.put(prefix + b"a", b"2")
            events = await take_revision(watch)
            assert [key_value(event) for event in events] == [
                (prefix + b"a", b"1"),
                (prefix + b"n", b"5"),
                (prefix + b"old", None),
            ]
            assert len({event.revision for event in events}) == 1
            assert [key_value(event) for event in await take_revision(watch)] == [(prefix + b"a", b"2")]

    async def test_events_include_previous_record_on_request(self, kv: Client, prefix: bytes) -> None:
        first = (await kv.put(prefix + b"a", b"1")).revision
        await kv.put(prefix + b"a", b"2")
        await kv.delete(prefix + b"a")
        await kv.put(prefix + b"a", b"3")
        async with (
            kv.watch(prefix + b"a", prev=True) as live,
            kv.watch(prefix + b"a", from_revision=first, prev=True) as past,
        ):
            await asyncio.gather(kv.add(prefix + b"n", 1), kv.put(prefix + b"a", b"4"), kv.put(prefix + b"a", b"5"))
            old = await take(past, 6)
            new = await take(live, 2)
        values = [(event.prev and event.prev.value, event.record and event.record.value) for event in old]
        assert values[:4] == [(None, b"1"), (b"1", b"2"), (b"2", None), (None, b"3")]
        assert old[4:] == new
        assert values[4][0] == b"3"
        assert values[5][0] == values[4][1]

    async def test_watch_filters_puts_or_deletes(self, kv: Client, prefix: bytes) -> None:
        async with kv.watch(prefix=prefix, deletes=False) as puts, kv.watch(prefix=prefix, puts=False) as deletes:
            await kv.put(prefix + b"a", b"1")
            await kv.delete(prefix + b"a")
            await kv.put(prefix + b"b", b"2")
            await kv.delete(prefix + b"b")
            assert [key_value(event) for event in await take(puts, 2)] == [(prefix + b"a", b"1"), (prefix + b"b", b"2")]
            assert [key_value(event) for event in await take(deletes, 2)] == [
                (prefix + b"a", None),
                (prefix + b"b", None),
            ]
        with pytest.raises(ValueError, match="puts, deletes, or both"):
            kv.watch(prefix, puts=False, deletes=False)

    async def test_watch_can_start_at_past_revision(self, kv: Client, prefix: bytes) -> None:
        revisions = [(await kv.put(prefix + b"k", b"%d" % number)).revision for number in range(30)]
        for first in (0, 17, 29):
            async with kv.watch(prefix + b"k", from_revision=revisions[first]) as watch:
                events = await take(watch, 30 - first)
            assert [event.revision for event in events] == revisions[first:]
            assert [key_value(event)[1] for event in events] == [b"%d" % number for number in range(first, 30)]
            assert watch.next_revision == revisions[-1] + 1

    async def test_watch_resumes_from_next_revision(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"first", b"")
        first = kv.revision
        for number in range(20):
            await kv.txn(success=[Put(prefix + b"%d.%d" % (number, part), b"") for part in range(3)])
        seen: list[Event] = []
        next_revision = first
        while len(seen) < 61:
            watch = kv.watch(prefix=prefix, from_revision=next_revision)
            for _ in range(4):
                seen += await take_revision(watch)
                if len(seen) == 61:
                    break
            next_revision = watch.next_revision
            await watch.close()
        assert len({event.key for event in seen}) == 61
        assert [event.revision for event in seen] == sorted(event.revision for event in seen)

    async def test_next_revision_advances_only_after_whole_transaction(self, kv: Client, prefix: bytes) -> None:
        revision = (await kv.txn(success=[Put(prefix + b"%d" % part, b"") for part in range(3)])).revision
        watch = kv.watch(prefix=prefix, from_revision=revision)
        await take(watch, 2)
        assert watch.next_revision == revision
        await take(watch, 1)
        assert watch.next_revision == revision + 1
        await watch.close()

    async def test_compacted_and_future_revisions_are_rejected(self, kv: Client, prefix: bytes) -> None:
        for number in range(5):
            await kv.put(prefix + b"k", b"%d" % number)
        newest = kv.revision
        await kv.compact(newest - 1)
        async with asyncio.timeout(PATIENCE_S), assert_rejected("revision_compacted"):
            while True:  # a lagging replica may not have applied the compaction yet
                await take(kv.watch(prefix + b"k", from_revision=newest - 1), 1)
        assert (await take(kv.watch(prefix + b"k", from_revision=newest), 1))[0].revision == newest
        async with assert_rejected("revision_in_future"):
            await take(kv.watch(prefix + b"k", from_revision=newest + 1000), 1)
        with pytest.raises(ValueError, match="either a prefix"):
            kv.watch(prefix, prefix=prefix)
        for end in (prefix, prefix[:-1]):
            async with assert_rejected("invalid_range"):
                kv.watch(prefix, end)

    async def test_watch_can_wait_for_future_revision(self, kv: Client, prefix: bytes) -> None:
        await kv.put(prefix + b"k", b"")
        start = kv.revision + 3
        async with kv.watch(prefix + b"k", from_revision=start, future=True) as watch:
            for number in range(5):
                await kv.put(prefix + b"k", b"%d" % number)
            assert [event.revision for event in await take(watch, 3)] == [start, start + 1, start + 2]

    async def test_marks_show_progress_without_events(self, kv: Client, prefix: bytes) -> None:
        async with kv.watch(prefix + b"quiet", marks=True) as watch:
            revision = (await kv.put(prefix + b"loud", b"")).revision
            while watch.next_revision <= revision:
                assert await take_revision(watch) == ()
            await kv.put(prefix + b"quiet", b"no more")
            async with asyncio.timeout(PATIENCE_S):
                while not await take_revision(watch):
                    pass

    async def test_slow_reader_misses_no_events(self, kv: Client, prefix: bytes) -> None:
        value = bytes(64 * 1024)
        count = 3 * WINDOW_BYTES // len(value)
        async with kv.watch(prefix=prefix) as slow_watch, kv.watch(prefix=prefix) as fast_watch:
            for number in range(count):
                await kv.put(prefix + b"%04d" % number, value)
            assert len(await take(fast_watch, count)) == count
            assert len(slow_watch._stream.ready) < count, "the window must limit buffering"
            keys = [event.key for event in await take(slow_watch, count)]
            await kv.put(prefix + b"on", b"")
            assert (await take(slow_watch, 1))[0].key == prefix + b"on"
        assert keys == [prefix + b"%04d" % number for number in range(count)]

    async def test_many_watches_of_one_client_see_a_large_event(
        self, kv: Client, kv_factory: KvFactory, prefix: bytes
    ) -> None:
        """The events exceed the node's per-connection buffer, which must not cause a disconnect."""
        writer = await kv_factory()
        watches = [kv.watch(prefix + b"k") for _ in range(60)]
        for watch in watches:
            await watch.standing()
        for size in (1000 * 1000, 1):
            await writer.put(prefix + b"k", bytes(size))
        channels = {id(watch._stream._link and watch._stream._link.channel) for watch in watches}
        async with asyncio.timeout(PATIENCE_S):
            for events in await asyncio.gather(*(take(watch, 2) for watch in watches)):
                assert [event.record is not None and len(event.record.value) for event in events] == [1000 * 1000, 1]
        assert {id(watch._stream._link and watch._stream._link.channel) for watch in watches} == channels
        for watch in watches:
            await watch.close()

    async def test_transaction_larger_than_window_is_delivered_in_full(self, kv: Client, prefix: bytes) -> None:
        count = 40
        value = bytes(100 * 1024)
        for number in range(count):
            await kv.put(prefix + b"%02d" % number, value)
        async with kv.watch(prefix=prefix, prev=True) as watch:
            await kv.delete_prefix(prefix)
            await kv.put(prefix + b"after", b"")
            events = await take_revision(watch)
            assert [event.key for event in events] == [prefix + b"%02d" % number for number in range(count)]
            assert all(event.prev is not None and event.prev.value == value for event in events)
            assert [event.key for event in await take_revision(watch)] == [prefix + b"after"]

    async def test_mass_deletion_is_delivered_in_full(self, kv: Client, prefix: bytes) -> None:
        keys = [prefix + b"k%04d" % number for number in range(4000)]
        for offset in range(0, len(keys), 1000):
            await kv.txn(success=[Put(key, bytes(500)) for key in keys[offset : offset + 1000]])
        async with (
            kv.watch(prefix=prefix, prev=True) as everything,
            kv.watch(keys[0], keys[10]) as subset,
            kv.watch(prefix + b"other") as other,
        ):
            revision = (await kv.delete_prefix(prefix + b"k")).revision
            await kv.put(prefix + b"other", b"")
            assert (await take(other, 1))[0].revision == revision + 1
            assert [event.key for event in await take_revision(subset)] == keys[:10]
            events = await take_revision(everything)
            assert [event.key for event in events] == keys
            assert {event.revision for event in events} == {revision}
            assert {event.prev and event.prev.value for event in events} == {bytes(500)}
            assert [event.key for event in await take_revision(everything)] == [prefix + b"other"]

    async def test_event_fits_largest_record_and_previous_record(self, kv: Client, prefix: bytes) -> None:
        key = prefix + b"k" * (4096 - len(prefix))
        async with kv.watch(key, prev=True) as watch:
            await kv.put(key, b"a" * 1024 * 1024)
            await kv.put(key, b"b" * 1024 * 1024)
            _, second = await take(watch, 2)
        assert second.prev is not None
        assert second.record is not None
        assert (second.prev.value[:1], second.record.value[:1]) == (b"a", b"b")

    async def test_lease_revocation_produces_delete_events(self, kv: Client, prefix: bytes) -> None:
        lease = (await kv.grant_lease(60.0)).lease
        async with kv.watch(prefix=prefix) as watch:
            await kv.txn(success=[Put(prefix + b"a", b"", lease=lease), Put(prefix + b"b", b"", lease=lease)])
            assert len(await take_revision(watch)) == 2
            await kv.revoke_lease(lease)
            assert [event.deleted for event in await take_revision(watch)] == [True, True]

    async def test_closing_watch_or_client_interrupts_reader(self, kv_factory: KvFactory, prefix: bytes) -> None:
        kv = await kv_factory()
        watch = kv.watch(prefix=prefix)
        other = kv.watch(prefix=prefix)
        await watch.standing()
        await other.standing()
        for close, target, error in ((watch.close, watch, StopAsyncIteration), (kv.close, other, Unavailable)):
            reader = asyncio.ensure_future(take(target, 1))
            await asyncio.sleep(0)
            await close()
            with pytest.raises(error, match="closed" if error is Unavailable else None):
                await reader

    async def test_watch_resumes_after_disconnect(self, kv: Client, kv_factory: KvFactory, prefix: bytes) -> None:
        writer = await kv_factory()
        event_count = 0
        async with kv.watch(prefix=prefix) as watch:
            for number in range(200):
                await writer.put(prefix + b"%d" % number, b"")
                if number % 20 == 10:
                    drop_connections(kv)
                if number % 7 == 0:
                    for event in await take(watch, number + 1 - event_count):
                        assert event.key == prefix + b"%d" % event_count
                        event_count += 1
            assert [event.key for event in await take(watch, 200 - event_count)] == [
                prefix + b"%d" % n for n in range(event_count, 200)
            ]
