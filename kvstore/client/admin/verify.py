"""Compares the replicas of a cluster, for `kvstore verify`."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import Literal

from msgspec import Struct

from kvstore.backup.take import Progress
from kvstore.client.admin.members import member_status, newest_status
from kvstore.client.client import Client
from kvstore.protocol.digests import PagedHash
from kvstore.protocol.errors import KvError
from kvstore.protocol.model import Member, key_after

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


class Verified(Struct, frozen=True):
    """The outcome of `verify` for each member.

    `undecided` means that the replicas differ and the most common contents are tied. The damaged replica cannot be
    identified in that case, so every compared replica is marked as different.
    """

    revision: int
    replicas: tuple[ReplicaDigest, ...]
    undecided: bool = False

    @property
    def agree(self) -> bool:
        """True if all members were compared and are identical."""
        return all(replica.status == "same" for replica in self.replicas)


class _Page(Struct, frozen=True):
    """The result of one `Digest` request. Equal pages imply equal records in the range that they cover."""

    start: bytes
    last: bytes
    digest: bytes
    count: int


_Pages = tuple[_Page, ...]


async def verify(client: Client, progress: Progress = lambda done, all: None) -> Verified:
    """Compare the records of all replicas at one revision.

    Each replica hashes its own records page by page while it keeps serving requests. Unreachable members are reported
    in the result. Raises `KvError` if the current revision cannot be read.
    """
    counted = await client.range(prefix=b"", count_only=True)
    revision = counted.revision
    members = (await newest_status(client)).members
    asked = [member for member in members if member.client_address]
    total = counted.count * len(asked)
    done = 0

    def page_done(count: int) -> None:
        nonlocal done
        done += count
        progress(done, total)

    responses = await asyncio.gather(*(_replica(client, member, revision, page_done) for member in asked))
    found = {member.name: response for member, response in zip(asked, responses, strict=True)}
    # Distinct contents with their replica counts, most common first.
    held = Counter(pages for pages in found.values() if not isinstance(pages, KvError)).most_common()
    undecided = len(held) > 1 and held[0][1] == held[1][1]

    async def compared(member: Member) -> ReplicaDigest:
        pages = found.get(member.name)
        if pages is None or isinstance(pages, KvError):
            return ReplicaDigest(member, error=pages)
        hashed = PagedHash()
        for page in pages:
            hashed.add_page(page.digest, page.count)
        if pages == held[0][0] and not undecided:
            return ReplicaDigest(member, hashed.digest(), hashed.count)
        theirs = held[1][0] if pages == held[0][0] else held[0][0]
        others = [other for other in asked if found[other.name] == theirs]
        since = await _differs_since(client, (member, pages), (others, theirs), revision)
        error = since if isinstance(since, KvError) else None
        known = 0 if isinstance(since, KvError) else since
        return ReplicaDigest(member, hashed.digest(), hashed.count, True, known, error)

    return Verified(revision, tuple([await compared(member) for member in members]), undecided)


async def _replica(client: Client, member: Member, revision: int, done: Callable[[int], None]) -> _Pages | KvError:
    try:
        await member_status(client, member)
        # An empty store has no revision to hash.
        return await _pages(client, member, revision, done=done) if revision else ()
    except KvError as error:
        return error


async def _pages(
    client: Client,
    member: Member,
    revision: int,
    start: bytes = b"",
    end: bytes = b"",
    done: Callable[[int], None] = lambda count: None,
) -> _Pages:
    pages: list[_Page] = []
    while True:
        page = await client.digest(start, end, revision=revision, address=member.client_address)
        pages.append(_Page(start, page.last, page.digest, page.count))
        done(page.count)
        start = key_after(page.last) if page.last else b""
        if not start:  # also empty after the largest possible key
            return tuple(pages)


async def _differs_since(
    client: Client, own: tuple[Member, _Pages], others: tuple[list[Member], _Pages], revision: int
) -> int | KvError:
    """Bisect for the first uncompacted revision at which `replica` differs from `others`, which are identical.

    Only the first differing page is compared. Returns 0 if all of `others` become unreachable, or the error if
    `replica` does.
    """
    member, good = own[0], list(others[0])
    # A difference can shift the boundaries of all later pages, so use only the first differing pair and the union of
    # their ranges. At an older revision, that range may span several pages.
    ours, theirs = next(pair for pair in zip(own[1], others[1], strict=False) if pair[0] != pair[1])
    start = ours.start
    end = key_after(max(ours.last, theirs.last)) if ours.last and theirs.last else b""

    async def differs(revision: int) -> bool:
        pages = await _pages(client, member, revision, start, end)
        while True:
            try:
                return await _pages(client, good[0], revision, start, end) != pages
            except KvError as error:
                if error.code == "revision_compacted":
                    raise
                good.pop(0)
                if not good:
                    raise

    low, high = 1, revision
    while low < high:
        middle = (low + high) // 2
        try:
            later = not await differs(middle)
        except KvError as error:
            if error.code != "revision_compacted":
                return error if good else 0
            later = True  # compacted revisions cannot be compared
        if later:
            low = middle + 1
        else:
            high = middle
    return low
