"""The quota: the largest size of the store. Above it, the leader refuses requests that only add lasting records.

The size is that of all records and of the kept history. The files on the disk have about this size or less. The quota
only decides what the leader lets in. Every node applies all entries of the log, even if its own quota is smaller.

A program often has to write something in order to delete something: it moves a job to the list of done jobs, or notes
who deleted a record. If a full store refused these writes, nobody could make room. So there is a reserve above the
quota for requests that do not only add lasting records:

| during the alarm, a request that | passes |
|---|---|
| only reads, deletes, revokes a lease or keeps one alive | always |
| grants a lease, or puts records under one: they expire | until the reserve is used up |
| deletes something, and also writes | until the reserve is used up |
| has commands that add, and also delete (`Extension.growth`) | until the reserve is used up |
| replaces a record, and has compared that it exists (`present` or `unchanged`) | until the reserve is used up |
| does none of this, but writes | never |
"""

from __future__ import annotations

from collections.abc import Callable, Set
from typing import Final

from kvstore.protocol import model
from kvstore.protocol.errors import Refused
from kvstore.state.machine import Machine
from kvstore.system.env import Log

# The alarm clears when the size is this far below the quota. So it does not flap with every write.
_CLEAR_AT = 0.95
# The reserve is a sixteenth of the quota. With the default quota, this is 1 GiB: as much as the history that the
# deletes of an hour may leave behind (`Retention`).
_RESERVE_ENDS_AT: Final = 17 / 16

QUOTA = "quota"
"""The name of the alarm."""

_REVISIONS: Final = (model.Target.MOD_REVISION, model.Target.CREATE_REVISION, model.Target.VERSION)


class Quota:
    """Each node has one. Call `look` after every apply, and `check` before a write is taken."""

    def __init__(self, quota_bytes: int, machine: Callable[[], Machine], log: Log) -> None:
        """With `quota_bytes` 0, the store may grow without a limit."""
        self._quota_bytes = quota_bytes
        self._machine = machine
        self._log = log
        self.exceeded = False

    def look(self) -> None:
        """Check the size, and raise or clear the alarm. Costs a microsecond."""
        if not self._quota_bytes:
            return
        size_bytes = self._machine().size_bytes
        if self.exceeded:
            if size_bytes < self._quota_bytes * _CLEAR_AT:
                self.exceeded = False
                self._log.info("quota_alarm_over", size_bytes=size_bytes, quota_bytes=self._quota_bytes)
        elif size_bytes >= self._quota_bytes:
            self.exceeded = True
            self._log.error(
                "quota_alarm",
                size_bytes=size_bytes,
                quota_bytes=self._quota_bytes,
                message="no new lasting records are taken; delete and compact, or raise --quota",
            )

    def check(self, mutation: model.Mutation) -> None:
        """Raise `Refused(quota_exceeded)` during the alarm, if the store must not take this request."""
        if not self.exceeded:
            return
        if type(mutation) is model.RunCommands:
            growth = self._machine().extension.growth(mutation)
            may_grow, only_adds = growth != "none", growth == "only"
        else:
            may_grow, only_adds = _may_grow(mutation), _only_adds(mutation)
        is_reserve_left = self._machine().size_bytes < self._quota_bytes * _RESERVE_ENDS_AT
        if may_grow and (only_adds or not is_reserve_left):
            taken = "no new lasting records" if is_reserve_left else "only deletes and reads"
            raise Refused(
                f"the store has reached its quota of {self._quota_bytes} bytes, and takes {taken}; "
                "delete what is not needed, then `kvstore compact`, or raise the quota (--quota on all nodes)",
                code="quota_exceeded",
            )


def _may_grow(operation: object) -> bool:
    if isinstance(operation, model.Txn):
        return any(_may_grow(inner) for branch in (operation.success, operation.failure) for inner in branch)
    return isinstance(operation, (model.Put, model.Add, model.Append, model.GrantLease))


def _only_adds(operation: object) -> bool:
    """Return True if the request may add lasting records, and neither deletes nor replaces any."""
    if isinstance(operation, model.Txn):
        present = {
            compare.key
            for compare in operation.compare
            if compare.end is None
            and compare.target in _REVISIONS
            and compare.relation is (model.Relation.EQUAL if compare.operand else model.Relation.GREATER)
        }
        return _branch_only_adds(operation.success, present) or _branch_only_adds(operation.failure, frozenset())
    if isinstance(operation, (model.Put, model.Append)):
        return not operation.lease
    return isinstance(operation, model.Add)


def _branch_only_adds(branch: tuple[model.Operation, ...], present: Set[bytes]) -> bool:
    """`present` are the keys that have a record if this branch is carried out."""
    for operation in branch:
        if isinstance(operation, model.Delete) or (isinstance(operation, model.Put) and operation.key in present):
            return False
    return any(map(_only_adds, branch))


__all__ = ["QUOTA", "Quota"]
