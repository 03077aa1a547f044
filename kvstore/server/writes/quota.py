"""The storage quota. Once it is exceeded, the leader rejects requests that only add permanent records.

The size includes all records and the retained history, and is a rough upper bound on disk usage. Only the leader
enforces the quota: every node applies all log entries, even if its own quota is smaller.

Applications often have to write in order to delete, for example to move a job to a completed list or to record who
deleted something. If a full store rejected those writes, space could never be freed, so they may use a reserve above
the quota:

| while the alarm is active, a request that | is accepted |
|---|---|
| only reads, deletes, revokes a lease or keeps one alive | always |
| grants a lease, or puts records that expire with one | until the reserve is used up |
| both deletes and writes | until the reserve is used up |
| contains commands that both add and delete (`Extension.growth`) | until the reserve is used up |
| replaces a record on condition that it exists (`present` or `unchanged`) | until the reserve is used up |
| writes in any other way | never |
"""

from __future__ import annotations

from collections.abc import Set
from typing import Final, assert_never

from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.state.machine import Machine
from kvstore.system.env import Log

# The alarm clears below this fraction of the quota, so that it does not flap with every write.
_ALARM_CLEAR_RATIO = 0.95
# The reserve is a sixteenth of the quota. By default that is 1 GiB, enough for the history that an hour of deletes may
# leave behind (`Retention`).
_HARD_LIMIT_RATIO: Final = 17 / 16

QUOTA = "quota"
"""The name of the alarm."""

_EXISTENCE_TARGETS: Final = (model.Target.MOD_REVISION, model.Target.CREATE_REVISION, model.Target.VERSION)


class Quota:
    """Enforces the quota. Call `update_alarm` after every apply, and `check` before accepting a write."""

    def __init__(self, quota_bytes: int, machine: Machine, log: Log) -> None:
        """A `quota_bytes` of 0 means unlimited."""
        self._quota_bytes = quota_bytes
        self._machine = machine
        self._log = log
        self.exceeded = False

    def update_alarm(self) -> None:
        if not self._quota_bytes:
            return
        size_bytes = self._machine.state.size_bytes
        if self.exceeded:
            if size_bytes < self._quota_bytes * _ALARM_CLEAR_RATIO:
                self.exceeded = False
                self._log.info("quota_alarm_over", size_bytes=size_bytes, quota_bytes=self._quota_bytes)
        elif size_bytes >= self._quota_bytes:
            self.exceeded = True
            self._log.error(
                "quota_alarm",
                size_bytes=size_bytes,
                quota_bytes=self._quota_bytes,
                message="rejecting new permanent records; delete unneeded records and run `kvstore compact`, or "
                "raise --quota",
            )

    def check(self, mutation: model.Mutation) -> None:
        """Raise `Refused(quota_exceeded)` if the alarm is active and the request is not exempt."""
        if not self.exceeded:
            return
        if isinstance(mutation, model.RunCommands):
            growth = self._machine.extension.growth(mutation)
            may_grow = growth != "none"
            only_adds = growth == "only"
        elif isinstance(mutation, model.SetIndex):
            may_grow = only_adds = mutation.spec is not None
        else:
            may_grow, only_adds = _may_grow(mutation), _only_adds(mutation)
        has_reserve = self._machine.state.size_bytes < self._quota_bytes * _HARD_LIMIT_RATIO
        if may_grow and (only_adds or not has_reserve):
            accepted = "no new permanent records" if has_reserve else "only deletes and reads"
            raise Refused(
                f"the store has reached its quota of {self._quota_bytes} bytes and accepts {accepted}; delete unneeded "
                "records and run `kvstore compact`, or raise the quota (--quota on all nodes)",
                code="quota_exceeded",
            )


def _may_grow(operation: model.Operation | model.ControlRequest) -> bool:
    if isinstance(operation, model.Txn):
        return any(_may_grow(inner) for branch in (operation.success, operation.failure) for inner in branch)
    if isinstance(operation, (model.Put, model.Add, model.Append, model.PutOnce, model.GrantLease)):
        return True
    if isinstance(operation, (model.Delete, model.Range, model.ControlRequest)):
        return False
    assert_never(operation)


def _only_adds(operation: model.Operation | model.ControlRequest) -> bool:
    """Return whether the request may add permanent records without deleting or replacing any."""
    if isinstance(operation, model.Txn):
        existing_keys = {
            compare.key
            for compare in operation.compare
            if compare.end is None
            and compare.target in _EXISTENCE_TARGETS
            and compare.relation is (model.Relation.EQUAL if compare.operand else model.Relation.GREATER)
        }
        return _branch_only_adds(operation.success, existing_keys) or _branch_only_adds(operation.failure, frozenset())
    if isinstance(operation, (model.Put, model.Append)):
        return not operation.lease
    if isinstance(operation, model.Add):
        return True
    if isinstance(operation, (model.Delete, model.Range, model.PutOnce, model.ControlRequest)):
        return False
    assert_never(operation)


def _branch_only_adds(branch: tuple[model.Operation, ...], existing_keys: Set[bytes]) -> bool:
    """`existing_keys` contains the keys that are known to exist if this branch runs."""
    for operation in branch:
        if isinstance(operation, model.Delete) or (isinstance(operation, model.Put) and operation.key in existing_keys):
            return False
        if not isinstance(operation, (model.Put, model.Add, model.Append, model.PutOnce, model.Range, model.Txn)):
            assert_never(operation)
    return any(map(_only_adds, branch))


__all__ = ["QUOTA", "Quota"]
