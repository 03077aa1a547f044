"""Writing, reading and checking the directory maintained by `kvstore backup --follow`.

    MANIFEST            the directory's contents as JSON, preceded by a line with its SHA-256 and signatures
    000000000007.base   a full backup in the format of `kvstore backup FILE`, started together with segment 7
    000000000007.log    a segment of frames, each with a length (4 bytes), a SHA-256 and one compressed `Step`
    LOCK                held by the follower
    previous-1a2b3c4d/  earlier contents of this directory that the follower could not authenticate

Rules:
- The manifest is authoritative, and is replaced only after the data is synced. A crash can leave only unreferenced
  data, which is removed on restart, and a missing or truncated file is always detected.
- Each frame's hash covers the previous hash, so frames cannot be dropped, reordered or substituted.
- The directory may be writable by others, so only regular files are opened. The follower opens them relative to a
  directory descriptor, in case the directory itself is replaced by a symbolic link.
- Steps are encrypted individually, so each can be restored as soon as it is written. The manifest is not encrypted and
  hashes cover the ciphertext, so neither resuming nor checking requires the private key.
- Given write keys, the manifest is signed (`authentication.py`), which authenticates the bases and their order. Each
  step is also signed together with its position, so that a point-in-time restore does not depend on later frames, which
  may be damaged.
- The follower signs only data that it produced itself or read from a validly signed manifest.
- A **chain** is an unbroken sequence of segments and their bases. The follower starts a new chain after a gap, or when
  the cluster has lost changes that the chain contains. In the latter case, two chains may hold different states for the
  same revision.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import secrets
import shutil
import stat
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from io import BufferedReader
from itertools import pairwise
from typing import BinaryIO, TypeVar

import msgspec
from isal import isal_zlib
from msgspec import Struct

from kvstore.backup.authentication import WriteKey, is_signed, sign, unauthenticated_error
from kvstore.backup.changes import AccessStep, Replay, Step
from kvstore.backup.encryption import MAGIC, Identity, decrypting, encrypter, is_encrypted
from kvstore.backup.format import End, Header, Records, read_backup
from kvstore.backup.take import atomic_write, sync_parent_directory
from kvstore.backup.times import format_time
from kvstore.protocol.errors import Refused, StartupError
from kvstore.protocol.model import BackupResult, Commit, Fingerprint
from kvstore.system.env import SystemFiles
from kvstore.system.files import disk
from kvstore.system.files.private import NotRegularFile, open_directory_nofollow, regular_file_opener

_Step = TypeVar("_Step", Step, AccessStep)

# Format 1 (1.0.0) has no fingerprints, so its chains can be restored but not extended.
# Format 2 (2.0.0) has no signatures.
FORMAT = 3
MANIFEST = "MANIFEST"
# Rotating segments at this size keeps incremental copies of the directory cheap.
SEGMENT_BYTES = 64 * 1024 * 1024
# Exceeds the largest possible step: all leases (14 MB), all access keys (30 MB) and a page of changes.
_STEP_BYTES_MAX = 64 * 1024 * 1024
_FRAME_HEADER_BYTES = 4 + 32
_BACKUP_FILE_PATTERN = re.compile(r"([0-9]{12}\.(base|log)|MANIFEST)(\.[0-9a-f]{8}\.part)?")
_QUARANTINE_DIR_PATTERN = re.compile(r"previous-[0-9a-f]{8}")


class Base(Struct):
    """A full backup at `revision`, usable for restores to `time_ms` or later.

    `link` is the hash of the last frame before its segment. `sha256` covers the file, and `digest` its records.
    """

    segment: int
    link: bytes
    revision: int
    time_ms: int
    sha256: bytes
    digest: bytes = b""


class Chain(Struct):
    """A chain's bases, oldest first, and the position at which its change log ends.

    - `segment`, `size_bytes`, `link`: the last segment, its size, and the hash of its last frame.
    - `revision`, `skip`: the last fully saved revision, and the number of changes saved from the next.
    - `time_ms`: the time up to which all commits are saved.
    - `lag_ms`: how far log time trailed the wall clock when the follower last caught up.
    - `renewed_ms`: the log time from which lease renewals remain to be saved.
    - `access_digest`: the digest of the saved access keys.
    - `leaps`: intervals in which the wall clock advanced but log time did not, due to an outage or a wrong clock.
    - `fingerprint`, `access_fingerprint`: from the last poll. `is_lost` is set if the cluster has lost that history.
    - `salt`: a random value signed with each step to bind it to this chain. Empty without write keys.
    """

    bases: list[Base]
    segment: int
    revision: int
    time_ms: int
    lag_ms: int
    size_bytes: int = 0
    link: bytes = b""
    skip: int = 0
    renewed_ms: int = 0
    access_digest: bytes = b""
    leaps: tuple[tuple[int, int], ...] = ()
    fingerprint: Fingerprint | None = None
    access_fingerprint: Fingerprint | None = None
    is_lost: bool = False
    first_segment: int = 0
    salt: bytes = b""


class Manifest(Struct):
    """The contents of the MANIFEST file.

    - `ancestors`: the cluster's id, followed by its ancestors' ids.
    - `recipients`: the public keys that the follower last used.
    - `problem`: a failure that has not been reported to the cluster yet.
    - `label`: the last label received through `--labels`.
    """

    format: int
    ancestors: tuple[str, ...]
    recipients: tuple[str, ...]
    chains: list[Chain]
    problem: str = ""
    label: str = ""


class _ManifestVersion(Struct):
    format: int


def _base_name(segment: int) -> str:
    return f"{segment:012d}.base"


def _segment_name(segment: int) -> str:
    return f"{segment:012d}.log"


def _required_files(chain: Chain) -> set[str]:
    """Return the names of a chain's base files and the segments that they need."""
    segments = range(chain.bases[0].segment, chain.segment + 1) if chain.bases else ()
    return {*map(_segment_name, segments), *(_base_name(base.segment) for base in chain.bases)}


def _frame_hash(chain: Chain, name: str, previous: bytes, body: bytes) -> bytes:
    """Return a frame's hash.

    In a signed chain it covers the segment name, as the signature does, so that a check can detect a moved frame
    without the signing key.
    """
    return hashlib.sha256(previous + (name.encode() if chain.salt else b"") + body).digest()


def read_manifest(path: str, trusted: Sequence[WriteKey]) -> tuple[Manifest, bool]:
    """Return a directory's manifest, and whether it passes `is_signed`.

    Raises `Refused` (`backup_damaged`, `backup_format_newer`) or `OSError`.
    """
    advice = "Each .base file is still a complete backup that you can pass to `kvstore restore`"
    try:
        with open(os.path.join(path, MANIFEST), "rb", opener=regular_file_opener) as file:
            first_line, _, body = file.read(_STEP_BYTES_MAX).partition(b"\n")
    except NotRegularFile:
        raise Refused(f"{path}/{MANIFEST} is a link or a special file. {advice}", code="backup_damaged") from None
    except FileNotFoundError:
        message = (
            f"{path} has no {MANIFEST}: either the file was lost, or the directory was not created by `kvstore backup "
            f"--follow`. {advice}"
        )
        raise Refused(message, code="backup_damaged") from None
    sha256, _, signatures = first_line.partition(b" ")
    try:
        if hashlib.sha256(body).hexdigest().encode() != sha256:
            raise msgspec.DecodeError("checksum mismatch")
        if msgspec.json.decode(body, type=_ManifestVersion).format > FORMAT:
            raise Refused(f"{path} was written by a newer version: upgrade kvstore", code="backup_format_newer")
        return msgspec.json.decode(body, type=Manifest), is_signed(trusted, signatures, "manifest", body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Refused(f"{path}/{MANIFEST} is damaged: {error}. {advice}", code="backup_damaged") from None


# --- writing ----------------------------------------------------------------------------------------------------------


class DirectoryWriter:
    """Writes a backup directory. Not thread-safe.

    If a method raises `OSError`, close the writer, because `manifest` may no longer match the disk.
    """

    def __init__(self, path: str, keys: Sequence[WriteKey]) -> None:
        """Create the directory if necessary, and lock it. Raises `StartupError` and the errors of `read_manifest`.

        If `is_trusted` is false afterwards, call `quarantine` before any other method.
        """
        self.path = path
        self._is_segment_closed = False
        self.keys = keys
        self.recipients = tuple(sorted({key.recipient for key in keys}))
        self._encrypt = encrypter(keys) if keys else bytes
        with ExitStack() as stack:
            try:
                self.dir_fd = open_directory_nofollow(path)
            except NotADirectoryError:
                message = (
                    f"a component of {path} is a symbolic link or a file. If you trust it, use {os.path.realpath(path)}"
                )
                raise StartupError(message, code="backup_damaged") from None
            stack.callback(os.close, self.dir_fd)
            self._opener = partial(regular_file_opener, dir_fd=self.dir_fd)
            sync_parent_directory(path)
            entries = [name for name in os.listdir(self.dir_fd) if name not in ("LOCK", "lost+found")]
            entries = [
                name for name in entries if not (name.endswith(".part") or _QUARANTINE_DIR_PATTERN.fullmatch(name))
            ]
            if entries and MANIFEST not in entries:
                message = f"{path} contains other files ({entries[0]}) and no {MANIFEST}: use an empty directory"
                raise StartupError(message, code="data_dir_not_empty")
            if (release := SystemFiles().lock("LOCK", self.dir_fd)) is None:
                message = f"another `kvstore backup --follow` is using {path}: stop it, or use another directory"
                raise StartupError(message, code="data_dir_in_use")
            stack.callback(release)
            self.manifest = Manifest(FORMAT, (), self.recipients, [])
            self.is_trusted = True
            if MANIFEST in os.listdir(self.dir_fd):
                self.manifest, self.is_trusted = read_manifest(path, keys)
            if self.manifest.recipients and not keys:
                message = f"the backups in {path} are encrypted: pass --write-key, or use another directory"
                raise StartupError(message, code="key_unusable")
            if self.is_trusted:
                self.remove_unused()
            self.close = stack.pop_all().close

    def sha256(self, name: str) -> bytes:
        with open(name, "rb", opener=self._opener) as file:
            return hashlib.file_digest(file, "sha256").digest()

    def quarantine(self) -> str:
        """Move existing backups into a subdirectory, reset the manifest, and return the subdirectory's name.

        The name is derived from the manifest, which is moved last, so an interrupted move resumes on restart.
        """
        subdirectory = f"previous-{self.sha256(MANIFEST).hex()[:8]}"
        with suppress(FileExistsError):
            os.mkdir(subdirectory, 0o700, dir_fd=self.dir_fd)
        target = os.open(subdirectory, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.dir_fd)
        try:
            for name in (*filter(_BACKUP_FILE_PATTERN.fullmatch, set(os.listdir(self.dir_fd)) - {MANIFEST}), MANIFEST):
                os.rename(name, name, src_dir_fd=self.dir_fd, dst_dir_fd=target)
            sync_parent_directory(MANIFEST, target)
        finally:
            os.close(target)
        self.manifest = Manifest(FORMAT, (), self.recipients, [])
        self.is_trusted = True
        return subdirectory

    def remove_quarantined(self, time_ms: int) -> None:
        """Delete directories quarantined before `time_ms`, provided that the current backups go back that far."""
        if any(base.time_ms <= time_ms for chain in self.manifest.chains for base in chain.bases):
            for name in filter(_QUARANTINE_DIR_PATTERN.fullmatch, os.listdir(self.dir_fd)):
                info = os.lstat(name, dir_fd=self.dir_fd)
                if stat.S_ISDIR(info.st_mode) and info.st_mtime * 1000 < time_ms:
                    shutil.rmtree(name, dir_fd=self.dir_fd)

    @property
    def chain(self) -> Chain:
        return self.manifest.chains[-1]

    def start_chain(self, after: Fingerprint, time_ms: int, lag_ms: int) -> None:
        """Start a chain for the changes following `after`. Call `start_base` next."""
        chains = self.manifest.chains
        segment = chains[-1].segment if chains else 0
        self.manifest.format, salt = FORMAT, secrets.token_bytes(16) if self.keys else b""
        self.manifest.chains = [
            *(chain for chain in chains if chain.bases),
            Chain([], segment, after[0], time_ms, lag_ms, fingerprint=after, first_segment=segment + 1, salt=salt),
        ]

    def start_base(self) -> tuple[int, str]:
        """Close the current segment, and return the next segment's number and the file name for its base."""
        self._is_segment_closed = True
        return self.chain.segment + 1, _base_name(self.chain.segment + 1)

    def append(self, step: Step) -> None:
        """Write and sync a step. Readers see it only after the next `commit`."""
        chain = self.chain
        if self._is_segment_closed or chain.size_bytes >= SEGMENT_BYTES:
            chain.segment = chain.segment + 1
            chain.size_bytes = 0
            self._is_segment_closed = False
        body = self._encrypt(isal_zlib.compress(msgspec.msgpack.encode(step), 1))
        if chain.salt:
            body = sign(self.keys, "step", chain.salt, _segment_name(chain.segment), chain.link, body) + b"\n" + body
        link = _frame_hash(chain, name := _segment_name(chain.segment), chain.link, body)
        with open(name, "r+b" if chain.size_bytes else "wb", opener=self._opener) as file:
            if file.seek(0, os.SEEK_END) != chain.size_bytes:
                raise OSError(errno.EIO, "the last segment was modified by another program", name)
            file.write(len(body).to_bytes(4, "big") + link + body)
            file.flush()
            disk.sync_data(file.fileno())
        if not chain.size_bytes:
            sync_parent_directory(name, self.dir_fd)
        chain.size_bytes += _FRAME_HEADER_BYTES + len(body)
        chain.link = link

    def commit(self) -> None:
        """Atomically replace the manifest on disk."""
        assert self.is_trusted, "an untrusted manifest must never be signed"
        body = msgspec.json.encode(self.manifest) + b"\n"
        first_line = hashlib.sha256(body).hexdigest().encode() + b" " + sign(self.keys, "manifest", body)
        if not os.path.samestat(os.stat(self.path), os.fstat(self.dir_fd)):  # a restore would look in the wrong place
            raise OSError(errno.ESTALE, "the directory was moved or replaced", self.path)
        with atomic_write(MANIFEST, self.dir_fd) as file:
            file.write(first_line.rstrip() + b"\n" + body)
            file.flush()
            disk.sync(file.fileno())
        sync_parent_directory(MANIFEST, self.dir_fd)

    def drop_before(self, time_ms: int) -> bool:
        """Drop bases and changes not needed to restore `time_ms` or later, always keeping the newest base.

        Returns whether anything was dropped. If so, call `commit` and then `remove_unused`.
        """
        chains = self.manifest.chains
        dropped_any = False
        while chains and chains[0].bases:
            oldest, bases = chains[0], chains[0].bases
            later_base_times = [base.time_ms for chain in chains[1:] for base in chain.bases]
            is_in_future = oldest.time_ms > chains[-1].time_ms  # written with a wrong clock, so it would not age out
            if len(bases) > 1 and bases[1].time_ms <= time_ms:
                del bases[0]
                oldest.leaps = tuple(leap for leap in oldest.leaps if leap[1] > bases[0].time_ms)
            elif later_base_times and (oldest.time_ms < time_ms or (is_in_future and later_base_times[0] <= time_ms)):
                del chains[0]
            else:
                break
            dropped_any = True
        return dropped_any

    def remove_unused(self) -> None:
        """Delete unreferenced files and truncate uncommitted steps. Do not call while a base is being written."""
        used_files = {MANIFEST}.union(*map(_required_files, self.manifest.chains))
        for name in os.listdir(self.dir_fd):
            if name not in used_files and _BACKUP_FILE_PATTERN.fullmatch(name):
                os.remove(name, dir_fd=self.dir_fd)
        for chain in self.manifest.chains:
            if chain.bases and self._last_segment_size(chain) > chain.size_bytes:
                with open(_segment_name(chain.segment), "r+b", opener=self._opener) as file:
                    file.truncate(chain.size_bytes)

    def find_lost_file(self) -> str:
        """Return the name of a missing or truncated file that the latest state needs, or an empty string."""
        chain = self.chain
        required_files = _required_files(msgspec.structs.replace(chain, bases=chain.bases[-1:]))
        if required_files and self._last_segment_size(chain) < chain.size_bytes:
            return _segment_name(chain.segment)
        return min(required_files - set(os.listdir(self.dir_fd)), default="")

    def _last_segment_size(self, chain: Chain) -> int:
        try:
            return os.stat(_segment_name(chain.segment), dir_fd=self.dir_fd).st_size
        except FileNotFoundError:
            return 0


# --- reading ----------------------------------------------------------------------------------------------------------


class PrivateKeyRequired(Exception):
    """A backup is encrypted, and no private key was given."""


@contextmanager
def open_plaintext(file: BufferedReader, identity: Identity | None) -> Iterator[BinaryIO]:
    """Yield a backup's plaintext stream. Raises `PrivateKeyRequired` and the errors of `decrypting`."""
    if not is_encrypted(file):
        yield file
    elif identity is None:
        raise PrivateKeyRequired
    else:
        with decrypting(file, identity) as plaintext:
            yield plaintext


def check_file(file: BufferedReader, identity: Identity | None, trusted: Sequence[WriteKey]) -> BackupResult:
    """Validate a backup file and return its summary, with `size_bytes` set to 0. Raises as a restore would."""
    with open_plaintext(file, identity) as plaintext:
        header, end = (chunk for chunk in read_backup(plaintext, trusted) if isinstance(chunk, (Header, End)))
    assert isinstance(header, Header)
    assert isinstance(end, End)
    return BackupResult(header.revision, end.records, end.leases, 0, end.digest)


class Span(Struct, frozen=True):
    """The inclusive range of revisions and times that one chain can restore."""

    first_revision: int
    last_revision: int
    first_ms: int
    last_ms: int
    bases: int

    def __str__(self) -> str:
        times = f"{format_time(self.first_ms)} to {format_time(self.last_ms)}"
        return f"revisions {self.first_revision} to {self.last_revision}, {times}"


class DirectoryReader:
    """Reads a backup directory as of the manifest loaded on construction. A follower may write concurrently.

    Any method may raise `Refused`, `PrivateKeyRequired`, `StartupError` (`key_unusable`) or `OSError`.
    """

    def __init__(self, path: str, identity: Identity | None, trusted: Sequence[WriteKey]) -> None:
        """Load the manifest. If `trusted` is not empty, only data signed by one of its keys is accepted."""
        self._path = path
        self._identity = identity
        self.manifest, is_accepted = read_manifest(path, trusted)
        if not is_accepted:
            raise unauthenticated_error(path)
        # Without a private key, a signed backup can only be checked. `check` verifies all hashes against the manifest,
        # so it can skip the other signatures, which may come from a write key that has since been replaced.
        self._trusted = trusted if identity else ()
        self.spans = [
            Span(chain.bases[0].revision, chain.revision, chain.bases[0].time_ms, chain.time_ms, len(chain.bases))
            for chain in self.manifest.chains
            if chain.bases
        ]

    def replay(self, *, revision: int | None = None, at_ms: int | None = None, chain: int = 0) -> Replay:
        """Return a replay up to a revision or a time, or by default up to the latest state.

        `chain` restricts the search to one chain, numbered from 1.
        """
        chains = self.manifest.chains
        if chain > len(self.spans):
            raise self._incomplete_error(f"chain {chain}")
        if chain:
            chains = chains[chain - 1 : chain]
        if revision is not None:
            description = f"revision {revision}"
            candidates = [(c, base) for c in chains for base in c.bases if base.revision <= revision <= c.revision]
            last_chain = candidates[-1][0] if candidates else None
            if last_chain and any(
                c.is_lost or c.revision > last_chain.bases[0].revision for c, _ in candidates if c is not last_chain
            ):
                raise Refused(
                    f"revision {revision} is ambiguous, because the cluster's disks were rolled back to an earlier "
                    f"copy. Choose a time with --at. {self._path} can restore {self._describe_spans()}",
                    code="backup_revision_unclear",
                )
        elif at_ms is not None:
            description = f"the state at {format_time(at_ms)}"
            candidates = [(c, base) for c in chains for base in c.bases if base.time_ms <= at_ms <= c.time_ms]
            candidates = self._resolve_overlap(candidates, at_ms)
        else:
            description = "a base backup for its newest changes"
            candidates = [(c, base) for c in chains[-1:] for base in c.bases]
            if candidates:
                revision = chains[-1].revision
                at_ms = chains[-1].time_ms
        if not candidates:
            raise self._incomplete_error(description)
        selected_chain, base = candidates[-1]
        # Prefer an earlier base for 1.0.0 chains, which do not record when access keys changed: a base at the target
        # revision may have been taken long after that revision was committed.
        if at_ms is None and selected_chain.fingerprint is None:
            earlier_bases = [other for other in selected_chain.bases if other.revision < (revision or 0)]
            base = earlier_bases[-1] if earlier_bases else selected_chain.bases[0]
        parts = (
            self._records(base),
            self._steps(selected_chain, base),
            partial(self._access_steps, selected_chain, base),
        )
        replay = Replay(self.manifest.ancestors, base.revision, *parts, revision=revision, at_ms=at_ms)
        numbered_chains = enumerate(self.manifest.chains, 1)
        if lost_chains := [
            str(number) for number, other in numbered_chains if other.is_lost and other.segment < base.segment
        ]:
            replay.warnings.append(
                "the cluster's disks were rolled back before this restore point, which may have reinstated removed "
                f"access keys. The lost changes are in chain {' and '.join(lost_chains)}; `kvstore backup --check` "
                "lists all chains"
            )
        return replay

    def _access_steps(
        self, base_chain: Chain, first_base: Base, warn: Callable[[str], None]
    ) -> Iterator[tuple[AccessStep, bool]]:
        """Yield `(step, is_same_chain)` for every step from `first_base` onwards, including later chains.

        If later steps are unreadable, warn and resume at the next base, whose first step contains all access keys.
        """
        step = None
        for chain in self.manifest.chains:
            # A chain already contains steps while its first base is still being written.
            unfinished_base = Base(chain.first_segment, b"", chain.revision, chain.time_ms, b"")
            for base, next_base in pairwise([*(chain.bases or [unfinished_base]), None]):
                if base is None or base.segment < first_base.segment:
                    continue
                try:
                    for name, body in self._frames(chain, base):
                        if next_base is not None and name == _segment_name(next_base.segment):
                            break
                        step = self._decode_step(name, body, AccessStep)
                        yield step, chain is base_chain
                except (Refused, StartupError, PrivateKeyRequired) as error:
                    if step is None:
                        raise
                    reason = (
                        "They are encrypted: pass --identity"
                        if isinstance(error, PrivateKeyRequired)
                        else error.message
                    )
                    warn(
                        f"some changes after {format_time(step.until_ms)} cannot be read. If you have removed an "
                        f"access key or revoked a certificate since then, do it again. {reason}"
                    )

    def _resolve_overlap(self, candidates: list[tuple[Chain, Base]], at_ms: int) -> list[tuple[Chain, Base]]:
        """Return the candidates whose chain actually observed `at_ms`. Raises `Refused` if that is ambiguous.

        A leap (see `Chain.leaps`) normally means that the cluster was down, so its state did not change. However,
        chains overlap in time only if a clock was wrong. The leap may then be a clock jump, which says nothing about
        the state.
        """

        def is_in_leap(chain: Chain) -> bool:
            first_ms = chain.bases[0].time_ms
            overlap_count = sum(span.first_ms <= chain.time_ms and first_ms <= span.last_ms for span in self.spans)
            return overlap_count > 1 and any(since_ms < at_ms < until_ms for since_ms, until_ms in chain.leaps)

        observed = [(chain, base) for chain, base in candidates if not is_in_leap(chain)]
        if candidates and not (observed and observed[0][0] is observed[-1][0]):
            raise Refused(
                f"the state at {format_time(at_ms)} is unknown, because a clock in the cluster was wrong. Use "
                f"--revision, or choose another time. {self._path} can restore {self._describe_spans()}",
                code="backup_time_unclear",
            )
        return observed

    def check(self, progress: Callable[[int], object] = lambda size_bytes: None) -> bool:
        """Read all files, and raise unless every point from the first base onwards can be restored.

        Returns whether all content was read. Without the private key, encrypted data is checked only by its hash.
        """
        is_fully_read = True
        done_bytes = 0
        for chain in self.manifest.chains:
            for base in chain.bases:
                path = os.path.join(self._path, _base_name(base.segment))
                with self._open(_base_name(base.segment)) as file:
                    self._check_hash(base, file)
                    try:
                        self._check_digest(base, check_file(file, self._identity, self._trusted).digest)
                    except PrivateKeyRequired:
                        is_fully_read = False
                done_bytes += os.path.getsize(path)
                progress(done_bytes)
            revision = None
            for name, body in self._frames(chain, chain.bases[0]) if chain.bases else ():
                done_bytes += len(body)
                progress(done_bytes)
                if self._identity is None and body.startswith(MAGIC):
                    is_fully_read = False
                    revision = None
                    continue
                step = self._decode_step(name, body, Step)
                revisions = sorted({timed.commit.revision for timed in step.commits})
                if revision is not None and revisions != list(range(revision + 1, revision + 1 + len(revisions))):
                    raise self._damage_error(name, f"is missing changes after revision {revision}")
                revision = step.revision
            if revision not in (None, chain.revision):
                raise self._damage_error(_segment_name(chain.segment), f"is missing changes after revision {revision}")
        if not self.spans or not self.manifest.chains[-1].bases:
            raise self._incomplete_error("a base backup for its newest changes")
        for (chain, before), (next_chain, after) in pairwise(zip(self.manifest.chains, self.spans, strict=True)):
            is_upgrade = chain.fingerprint is None and next_chain.fingerprint is not None
            if is_upgrade and after.first_revision >= before.last_revision:
                continue
            reason = ": the cluster's disks were rolled back to an earlier copy" if chain.is_lost else ""
            raise self._incomplete_error(
                f"the changes from {format_time(before.last_ms)} to {format_time(after.first_ms)}{reason}"
            )
        return is_fully_read

    def _incomplete_error(self, missing: str) -> Refused:
        return Refused(
            f"{self._path} does not contain {missing}. It can restore {self._describe_spans()}",
            code="backup_incomplete",
        )

    def _describe_spans(self) -> str:
        if len(self.spans) > 1:
            return "; and ".join(f"{span} (chain {number})" for number, span in enumerate(self.spans, 1))
        return str(self.spans[0]) if self.spans else "nothing yet: wait for the first base backup to finish"

    def _damage_error(self, name: str, problem: str) -> Refused:
        return Refused(
            f"{os.path.join(self._path, name)} {problem}. Replace it from a copy, or choose a restore point that does "
            "not need it",
            code="backup_damaged",
        )

    def _open(self, name: str) -> BufferedReader:
        try:
            return open(os.path.join(self._path, name), "rb", opener=regular_file_opener)
        except NotRegularFile:
            raise self._damage_error(name, "is a link or a special file") from None
        except FileNotFoundError:
            raise self._damage_error(name, "is missing") from None

    def _check_hash(self, base: Base, file: BufferedReader) -> None:
        if hashlib.file_digest(file, "sha256").digest() != base.sha256:
            raise self._damage_error(_base_name(base.segment), "is damaged")
        file.seek(0)

    def _check_digest(self, base: Base, digest: bytes) -> None:
        if base.digest not in (b"", digest):  # 2.0.0 did not save a digest
            raise self._damage_error(_base_name(base.segment), "was replaced while it was being read")

    def _records(self, base: Base) -> Generator[Commit, None, None]:
        with self._open(_base_name(base.segment)) as file:
            self._check_hash(base, file)
            with open_plaintext(file, self._identity) as plaintext:
                for chunk in read_backup(plaintext, self._trusted):
                    if isinstance(chunk, Records):
                        yield Commit(base.revision, 0, chunk.records, ())
                    elif isinstance(chunk, End):
                        self._check_digest(base, chunk.digest)

    def _steps(self, chain: Chain, base: Base) -> Generator[Step, None, None]:
        step = None
        try:
            for name, body in self._frames(chain, base):
                step = self._decode_step(name, body, Step)
                yield step
        except Refused as error:
            if step is None or step.revision < base.revision:
                raise
            message = f"{error.message}. The changes are intact up to --revision {step.revision}"
            raise Refused(message, code=error.code) from None

    def _frames(self, chain: Chain, base: Base) -> Iterator[tuple[str, bytes]]:
        """Yield the segment name and body of each frame from the start of a base to the end of its chain."""
        link = base.link
        name = ""
        base_links = {other.segment: other.link for other in chain.bases}
        for segment in range(base.segment, chain.segment + 1):
            previous, name = name, _segment_name(segment)
            if link != base_links.get(segment, link):  # a restore from that base would fail
                raise self._damage_error(previous, f"is truncated, or its end does not match {MANIFEST}")
            with self._open(name) as file:
                end = chain.size_bytes if segment == chain.segment else os.fstat(file.fileno()).st_size
                while (offset := file.tell()) < end or not offset:
                    frame = file.read(_FRAME_HEADER_BYTES)
                    body = file.read(min(int.from_bytes(frame[:4], "big"), _STEP_BYTES_MAX))
                    position, link = (chain.salt, name, link), _frame_hash(chain, name, link, body)
                    if link != frame[4:] or len(body) != int.from_bytes(frame[:4], "big"):
                        hint = f", or {previous} is truncated" if previous and not offset else ""
                        raise self._damage_error(name, f"is truncated or damaged at offset {offset}{hint}")
                    signatures, _, body = body.partition(b"\n") if chain.salt else (b"", b"", body)
                    if not is_signed(self._trusted, signatures, "step", *position, body):
                        raise self._damage_error(name, f"has a step with an invalid signature at offset {offset}")
                    yield name, body
        if link != chain.link:
            raise self._damage_error(name, f"does not end with the frame recorded in {MANIFEST}")

    def _decode_step(self, name: str, body: bytes, step_type: type[_Step]) -> _Step:
        if body.startswith(MAGIC):
            if self._identity is None:
                raise PrivateKeyRequired
            body = self._identity.decrypt(body)
        try:
            return msgspec.msgpack.decode(isal_zlib.decompressobj().decompress(body, _STEP_BYTES_MAX), type=step_type)
        except (isal_zlib.error, msgspec.DecodeError) as error:  # type: ignore[misc]  # the stub is wrong
            raise self._damage_error(name, f"cannot be read ({error})") from None
