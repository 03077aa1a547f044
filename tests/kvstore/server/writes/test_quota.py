"""The storage quota: when its alarm is raised and cleared, and which requests it rejects."""

from __future__ import annotations

import pytest

from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.server.assembly import EXTENSION
from kvstore.server.writes.quota import Quota
from tests.kvstore.server.fakes import RecordingLog

PUT = model.Put(b"k", b"v")


class Sized:
    size_bytes = 0
    extension = EXTENSION


class Setup:
    def __init__(self, quota_bytes: int = 1000) -> None:
        self.machine = Sized()
        self.log = RecordingLog()
        self.quota = Quota(quota_bytes, lambda: self.machine, self.log)  # type: ignore[arg-type, return-value]

    def at(self, size_bytes: int) -> bool:
        self.machine.size_bytes = size_bytes
        self.quota.update_alarm()
        return self.quota.exceeded


def test_the_alarm_begins_at_the_quota_and_ends_below_it() -> None:
    setup = Setup()
    assert not setup.at(999)
    assert setup.at(1000)
    assert setup.at(960), "the alarm should not flap around the limit"
    assert not setup.at(940)
    assert setup.log.names() == ["quota_alarm", "quota_alarm_over"]


def test_without_a_quota_there_is_no_alarm() -> None:
    assert not Setup(0).at(10**15)


ADD = model.Add(b"n", 1)
LEASED = model.Put(b"k", b"v", lease=7)
DELETE = model.Delete(b"old")
CHANGED = model.Txn((model.unchanged(b"k", 5),), (PUT, model.Put(b"log/1", b"k has changed")))

ONLY_ADDING = [
    PUT,
    model.Add(b"n", -1),
    model.Txn(success=(model.Range(b"old"), PUT)),
    model.Txn(failure=(model.Txn(success=(ADD,)),)),
    model.Txn((model.unchanged(b"k", 5),), (model.Range(b"k"),), (PUT,)),  # creates `k` if it is missing
    model.Txn((model.absent(b"k"),), (PUT,)),
    model.Txn((model.unchanged(b"other", 5),), (PUT,)),
    model.Txn(success=(DELETE,), failure=(PUT,)),
]
ALSO_ENDING = [
    model.GrantLease(5000),
    LEASED,
    model.Txn((model.absent(b"k"),), (LEASED,)),
    model.Txn(success=(DELETE, PUT, ADD)),
    CHANGED,
    model.Txn((model.present(b"k"),), (PUT,)),
]
ONLY_ENDING = [
    DELETE,
    model.Compact(1),
    model.RevokeLease(1),
    model.KeepLease(1),
    model.OpenSession(),
    model.KeepSession(),
    model.CloseSession(),
    model.Txn(success=(model.Delete(b"a", b"b"), model.Range(b"k"))),
]


def refused(setup: Setup, mutations: list[model.Mutation]) -> list[model.Mutation]:
    """Return the mutations that the quota rejects."""

    def is_refused(mutation: model.Mutation) -> bool:
        try:
            setup.quota.check(mutation)
        except Refused as refusal:
            return refusal.code == "quota_exceeded" and "delete unneeded records" in refusal.message
        return False

    return list(filter(is_refused, mutations))


def test_during_the_alarm_requests_that_only_add_lasting_records_are_refused() -> None:
    setup = Setup()
    requests = [*ONLY_ADDING, *ALSO_ENDING, *ONLY_ENDING]
    assert refused(setup, requests) == []
    setup.at(1000)
    assert refused(setup, requests) == ONLY_ADDING
    setup.at(0)
    assert refused(setup, requests) == []


def test_above_the_reserve_only_deletes_and_reads_pass() -> None:
    """Otherwise a client that adds two records for each one it deletes could fill the disk."""
    setup = Setup(1600)
    setup.at(1699)
    assert refused(setup, [*ALSO_ENDING, *ONLY_ENDING]) == []
    setup.at(1700)
    assert refused(setup, [*ONLY_ADDING, *ALSO_ENDING, *ONLY_ENDING]) == [*ONLY_ADDING, *ALSO_ENDING]


@pytest.mark.parametrize(
    ("blocks", "is_allowed"),
    [
        ([["GET a"]], True),
        ([["SET a 1"]], False),
        ([["DEL a", "LPOP l"], ["_EXPIRE"]], True),
        ([["LPOP l", "HSET done job 1"]], True),  # a worker moves a job
        ([["DEL a"], ["SET a 1"]], False),  # two clients, whose blocks the gateway then retries separately
    ],
)
def test_redis_commands_may_only_make_room(blocks: list[list[str]], is_taken: bool) -> None:
    setup = Setup()
    setup.at(1000)
    made = [model.Block(0, 3, tuple(tuple(text.encode().split()) for text in commands)) for commands in blocks]
    request = model.RunCommands(b"redis/", tuple(made))
    if is_taken:
        setup.quota.check(request)
    else:
        with pytest.raises(Refused) as refused:
            setup.quota.check(request)
        assert refused.value.code == "quota_exceeded"
