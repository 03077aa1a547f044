from __future__ import annotations

import pytest

from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from tests.kvstore.server.writes.quota_setup import Setup

PUT = model.Put(b"k", b"v")


def test_alarm_is_raised_at_quota_and_cleared_with_hysteresis() -> None:
    setup = Setup()
    assert not setup.resize(999)
    assert setup.resize(1000)
    assert setup.resize(960), "the alarm should not flap around the limit"
    assert not setup.resize(940)
    assert setup.log.names() == ["quota_alarm", "quota_alarm_over"]


def test_zero_quota_disables_alarm() -> None:
    assert not Setup(0).resize(10**15)


ADD = model.Add(b"n", 1)
LEASED_PUT = model.Put(b"k", b"v", lease=7)
DELETE = model.Delete(b"old")
UPDATE = model.Txn((model.unchanged(b"k", 5),), (PUT, model.Put(b"log/1", b"k has changed")))

REJECTED_AT_QUOTA = [
    PUT,
    model.Add(b"n", -1),
    model.Txn(success=(model.Range(b"old"), PUT)),
    model.Txn(failure=(model.Txn(success=(ADD,)),)),
    model.Txn((model.unchanged(b"k", 5),), (model.Range(b"k"),), (PUT,)),  # creates `k` if it is missing
    model.Txn((model.absent(b"k"),), (PUT,)),
    model.Txn((model.unchanged(b"other", 5),), (PUT,)),
    model.Txn(success=(DELETE,), failure=(PUT,)),
]
ALLOWED_IN_RESERVE = [
    model.GrantLease(5000),
    LEASED_PUT,
    model.Txn((model.absent(b"k"),), (LEASED_PUT,)),
    model.Txn(success=(DELETE, PUT, ADD)),
    UPDATE,
    model.Txn((model.present(b"k"),), (PUT,)),
]
ALWAYS_ALLOWED = [
    DELETE,
    model.Compact(1),
    model.RevokeLease(1),
    model.KeepLease(1),
    model.OpenSession(),
    model.KeepSession(),
    model.CloseSession(),
    model.Txn(success=(model.Delete(b"a", end=b"b"), model.Range(b"k"))),
]


def rejected_mutations(setup: Setup, mutations: list[model.Mutation]) -> list[model.Mutation]:

    def is_rejected(mutation: model.Mutation) -> bool:
        try:
            setup.quota.check(mutation)
        except Refused as error:
            return error.code == "quota_exceeded" and "delete unneeded records" in error.message
        return False

    return list(filter(is_rejected, mutations))


def test_alarm_rejects_requests_that_only_add_permanent_records() -> None:
    setup = Setup()
    requests = [*REJECTED_AT_QUOTA, *ALLOWED_IN_RESERVE, *ALWAYS_ALLOWED]
    assert rejected_mutations(setup, requests) == []
    setup.resize(1000)
    assert rejected_mutations(setup, requests) == REJECTED_AT_QUOTA
    setup.resize(0)
    assert rejected_mutations(setup, requests) == []


def test_all_puts_are_rejected_once_reserve_is_exhausted() -> None:
    """Otherwise a client that adds two records for each one it deletes could fill the disk."""
    setup = Setup(1600)
    setup.resize(1699)
    assert rejected_mutations(setup, [*ALLOWED_IN_RESERVE, *ALWAYS_ALLOWED]) == []
    setup.resize(1700)
    assert rejected_mutations(setup, [*REJECTED_AT_QUOTA, *ALLOWED_IN_RESERVE, *ALWAYS_ALLOWED]) == [
        *REJECTED_AT_QUOTA,
        *ALLOWED_IN_RESERVE,
    ]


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
def test_redis_writes_over_quota_must_free_space(blocks: list[list[str]], is_allowed: bool) -> None:
    setup = Setup()
    setup.resize(1000)
    encoded = [model.Block(0, 3, tuple(tuple(text.encode().split()) for text in commands)) for commands in blocks]
    request = model.RunCommands(b"redis/", tuple(encoded))
    if is_allowed:
        setup.quota.check(request)
    else:
        with pytest.raises(Refused) as caught:
            setup.quota.check(request)
        assert caught.value.code == "quota_exceeded"
