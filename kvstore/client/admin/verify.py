"""Compares the replicas of a cluster, for `kvstore verify`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Literal

from msgspec import Struct
from msgspec.structs import replace

from kvstore.backup.take import Progress
from kvstore.client.admin.members import member_status, newest_status
from kvstore.protocol.alarms import REPLICAS_DIFFER
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Member, NodeStatus, key_after

if TYPE_CHECKING:
    from kvstore.client.client import Client

Status = Literal["same", "differs", "unreachable", "another node", "no client address"]


class ReplicaDigest(Struct, frozen=True):
    """A replica's digest at one revision, and whether it differs from the most common one.

    `differs_since` is the first uncompacted revision that differs, or 0 if unknown. `error` is set if the node could
    not be queried.
    """

    member: Member
    digest: bytes = b""
    count: int = 0
    differs: bool = False
    differs_since: int = 0
    error: KvError | None = None

    @property
    def status(self) -> Status:
        if self.differs:
            return "differs"
        if self.error is not None:
            return "another node" if self.error.code == "wrong_node" else "unreachable"
        return "same" if self.member.client_address else "no client address"


class VerifyResult(Struct, frozen=True):
    """The outcome of `verify` for each member.

    `undecided` means that the replicas differ and the most common contents are tied. The damaged replica cannot be
    identified in that case, so every compared replica is marked as different.

    `alarms` contains the active `replicas_differ` alarms, including those for nodes that have been repaired.
    """

    revision: int
    replicas: tuple[ReplicaDigest, ...]
    undecided: bool = False
    alarms: tuple[str, ...] = ()

    @property
    def agree(self) -> bool:
        return all(replica.status == "same" for replica in self.replicas)


class _Page(Struct, frozen=True):
    """The result of one `Digest` request. Equal pages imply equal records in the range that they cover."""

    start: bytes
    last: bytes
    digest: bytes
    count: int


_Pages = tuple[_Page, ...]


async def verify(client: Client, progress: Progress = lambda done, total: None) -> VerifyResult:
    """Compare the records of all replicas at one revision.

    Each replica hashes its own records page by page while it keeps serving requests. Unreachable members are reported
    in the result. Raises `KvError` if the current revision cannot be read.
    """
    count_result = await client.range(prefix=b"", count_only=True)
    revision = count_result.revision
    newest = await newest_status(client)
    members = newest.members
    addressable_members = [member for member in members if member.client_address]
    total = count_result.count * len(addressable_members)
    done = 0

    def on_page(count: int) -> None:
        nonlocal done
        done += count
        progress(done, total)

    statuses: dict[str, NodeStatus] = {}
    hashed_revisions = [revision]

    async def digest_replica(member: Member) -> _Pages:
        statuses[member.name] = await member_status(client, member)
        try:
            return await _digest_pages(client, member, revision, on_page=on_page)
        except KvError:
            status = statuses[member.name] = await member_status(client, member)
            if status.applied_index < newest.applied_index or not status.revision < revision <= newest.revision:
                raise
        # It has applied the same entries without reaching the revision, so it has skipped a write.
        hashed_revisions.append(status.revision)
        return await _digest_pages(client, member, status.revision, on_page=on_page)

    pages_by_name: dict[str, _Pages | KvError] = {}

    async def fetch_pages(member: Member) -> None:
        try:
            pages_by_name[member.name] = await digest_replica(member)
        except KvError as error:
            pages_by_name[member.name] = error

    await asyncio.gather(*map(fetch_pages, addressable_members))
    last_revision = min(revision, min(hashed_revisions) + 1)  # all replicas can read the earlier revisions
    variants = Counter(pages for pages in pages_by_name.values() if not isinstance(pages, KvError)).most_common()
    undecided = len(variants) > 1 and variants[0][1] == variants[1][1]

    async def compare_replica(member: Member) -> ReplicaDigest:
        pages = pages_by_name.get(member.name)
        if pages is None or isinstance(pages, KvError):
            return ReplicaDigest(member, error=pages)
        hasher = PagedHash()
        for page in pages:
            hasher.add_page(page.digest, page.count)
        if pages == variants[0][0] and not undecided:
            return ReplicaDigest(member, hasher.digest(), hasher.count)
        reference_pages = variants[1][0] if pages == variants[0][0] else variants[0][0]
        others = [other for other in addressable_members if pages_by_name[other.name] == reference_pages]
        divergence = await _find_divergence(client, (member, pages), (others, reference_pages), last_revision)
        error = divergence if isinstance(divergence, KvError) else None
        first_revision = 0 if isinstance(divergence, KvError) else divergence
        return ReplicaDigest(member, hasher.digest(), hasher.count, True, first_revision, error)

    replicas = tuple([await compare_replica(member) for member in members])
    return _with_alarms(VerifyResult(revision, replicas, undecided), list(statuses.values()))


def _with_alarms(result: VerifyResult, statuses: list[NodeStatus]) -> VerifyResult:
    """Add the nodes' own findings, which also cover sessions, leases, and nodes that have stopped serving."""
    alarms = {alarm for status in statuses for alarm in status.alarms if alarm.startswith(REPLICAS_DIFFER)}
    result = replace(result, alarms=tuple(sorted(alarms)))
    if any(replica.differs for replica in result.replicas):
        return result

    def is_suspected(name: str) -> bool:
        # A node's alarm about itself does not count, because it outlasts the repair.
        return any(f"{REPLICAS_DIFFER}:{name}" in status.alarms for status in statuses if status.name != name)

    replicas = tuple(replace(replica, differs=is_suspected(replica.member.name)) for replica in result.replicas)
    outcomes = {replica.status for replica in replicas}
    return replace(result, replicas=replicas, undecided="differs" in outcomes and "same" not in outcomes)


async def _digest_pages(
    client: Client,
    member: Member,
    revision: int,
    start: bytes = b"",
    end: bytes = b"",
    on_page: Callable[[int], None] = lambda count: None,
) -> _Pages:
    if not revision:  # an empty store has no revision to hash
        return (_Page(start, b"", b"", 0),)
    pages: list[_Page] = []
    while True:
        page = await client.digest(start, end, revision=revision, address=member.client_address)
        pages.append(_Page(start, page.last, page.digest, page.count))
        on_page(page.count)
        start = key_after(page.last) if page.last else b""
        if not start:  # also empty after the largest possible key
            return tuple(pages)


async def _find_divergence(
    client: Client, replica: tuple[Member, _Pages], others: tuple[list[Member], _Pages], revision: int
) -> int | KvError:
    """Bisect for the first uncompacted revision at which `replica` differs from `others`, which are identical.

    Only the first differing page is compared. Returns 0 if all of `others` become unreachable, or the error if
    `replica` does.
    """
    member = replica[0]
    references = list(others[0])
    # A difference can shift the boundaries of all later pages, so use only the first differing pair and the union of
    # their ranges. At an older revision, that range may span several pages.
    replica_page, reference_page = next(pair for pair in zip(replica[1], others[1], strict=False) if pair[0] != pair[1])
    start = replica_page.start
    end = key_after(max(replica_page.last, reference_page.last)) if replica_page.last and reference_page.last else b""

    async def differs(revision: int) -> bool:
        pages = await _digest_pages(client, member, revision, start, end)
        while True:
            try:
                return await _digest_pages(client, references[0], revision, start, end) != pages
            except KvError as error:
                if error.code == "revision_compacted":
                    raise
                references.pop(0)
                if not references:
                    raise

    low = 1
    high = revision
    while low < high:
        middle = (low + high) // 2
        try:
            diverges_later = not await differs(middle)
        except KvError as error:
            if error.code != "revision_compacted":
                return error if references else 0
            diverges_later = True  # compacted revisions cannot be compared
        if diverges_later:
            low = middle + 1
        else:
            high = middle
    return low
