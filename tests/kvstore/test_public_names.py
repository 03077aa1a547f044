"""The public names, frozen since 3.0.0. Removing or renaming one requires a new major version."""

from __future__ import annotations

import subprocess
import sys

import pytest

import kvstore
from kvstore import unstable

STABLE_NAMES = """
    AccessDenied Add AddResult Again Append AppendResult Change Client Collection CollectionWatch Compare
    ConditionFailed Conflict DeadLetter Delete DeleteResult Election Event Fingerprint Index IndexState IndexStatus
    InternalError Item ItemKey JobCounts JobStatus Key KeyPart KeyReused KvError Lease LeaseNotFound Level Lock LockHeld
    Lookup NotANumber NotUnique Operation OutOfRange OutcomeUnknown Page Park Position Put PutResult QuotaExceeded Range
    RangeResult Record RecordExists RecordMismatch Refused Relation RevisionCompacted SortBy StartupError SyncClient
    SyncCollection SyncCollectionWatch SyncElection SyncLookup SyncTransaction SyncTypedQueue SyncWatch Target
    Transaction Txn TxnResult TypedJob TypedQueue Unavailable Unique Value Watch WorkCounts absent connect connect_sync
    instrument key_after key_bytes key_parts lease_for open_embedded open_embedded_sync parse_key prefix_end present
    show_key unchanged
"""


def test_stable_names_are_frozen() -> None:
    assert sorted(kvstore.__all__) == STABLE_NAMES.split()
    assert [name for name in kvstore.__all__ if not hasattr(kvstore, name)] == []


def test_unstable_names_cannot_be_imported_from_kvstore() -> None:
    assert [name for name in unstable.__all__ if hasattr(kvstore, name)] == []


@pytest.mark.parametrize("program", ["from kvstore import *; print(*dir())", "import kvstore; print(*dir(kvstore))"])
def test_names_are_listed_before_their_first_use(program: str) -> None:
    output = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stdout
    assert set(output.split()) >= set(STABLE_NAMES.split())
