"""The directory that `kvstore backup --follow` keeps, and how it is written, read and checked.

    MANIFEST            says what the directory has: a line with a SHA-256 and signatures of the rest, then JSON
    000000000007.base   a backup, as `kvstore backup FILE` writes it. It began together with segment 7
    000000000007.log    a segment: frames, each with a length (4 bytes), a SHA-256, and one compressed `Step`
    LOCK                held by the follower
    previous-1a2b3c4d/  a directory like this one, which the follower found here and could not authenticate

Rules:
- Only what the manifest names counts. It is replaced after the data is on the disk. So a kill leaves at most leftovers
  that the next start removes, and a file that is missing or cut is always noticed, also the last one.
- The hash of a frame covers the hash of the frame before it. So no frame can be dropped, moved or taken from elsewhere.
- Others may be able to write to the directory, so its files are opened only with `regular`. The follower reaches them
  through a descriptor of the directory, because a symbolic link could replace the directory itself.
- Each step is encrypted by itself, so it is whole as soon as it is written. The manifest is not encrypted, and the
  hashes are over encrypted bytes. So the follower can go on, and a check works, without the private key.
- With keys, the manifest is signed (`authentication.py`), which covers the bases and their order. Each step is also
  signed with its position, because a point-in-time restore must not depend on later frames, which may be damaged.
- The follower signs only what it has produced itself, or has read from a manifest with a valid signature.
- A **chain** is a sequence of segments without a gap, with its bases. After a gap, the follower begins a new chain. It
  does the same if the cluster has lost what the chain has. Two chains may then have other states for one revision.
"""

from __future__ import annotations

import errno
import hashlib
import os
import re
import secrets
import shutil
import stat
import zlib
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from io import BufferedReader
from itertools import pairwise
from typing import BinaryIO, TypeVar

import msgspec
from isal import isal_zlib
from msgspec import Struct

from kvstore.backup.authentication import WriteKey, is_signed, sign, unauthenticated
from kvstore.backup.changes import AccessStep, Replay, Step, show_time
from kvstore.backup.encryption import MAGIC, Identity, decrypting, encrypter, is_encrypted
from kvstore.backup.format import End, Header, Records, read_backup
from kvstore.backup.take import new_file, sync_directory_of
from kvstore.protocol.errors import Refused, StartupError
from kvstore.protocol.model import BackupResult, Commit, Fingerprint
from kvstore.system.env import SystemFiles
from kvstore.system.files import disk
from kvstore.system.files.private import NotRegularFile, open_real_directory, regular

_Step = TypeVar("_Step", Step, AccessStep)

# Format 1, of 1.0.0, has no fingerprints. Its chains can be restored, but not continued.
# Format 2, of 2.0.0, has no signatures.
FORMAT = 3
MANIFEST = "MANIFEST"
# A segment is closed at this size. So a tool that copies the directory has little to copy again.
SEGMENT_BYTES = 64 * 1024 * 1024
# More than the largest step: all leases (14 MB), all access keys (30 MB), and a page of changes.
_STEP_BYTES_MAX = 64 * 1024 * 1024
_FRAME_BYTES = 4 + 32
_OWN_FILE = re.compile(r"([0-9]{12}\.(base|log)|MANIFEST)(\.[0-9a-f]{8}\.part)?")
_PREVIOUS = re.compile(r"previous-[0-9a-f]{8}")


class Base(Struct):
    """A base at `revision`. Restores from it may ask for `time_ms` or later. `link` is the hash before its segment.
    `sha256` is that of the file, and `digest` that of its records."""

    segment: int
    link: bytes
    revision: int
    time_ms: int
    sha256: bytes
    digest: bytes = b""


class Chain(Struct):
    """Bases, oldest first, and the end of the changes after them.

    - `segment`, `size_bytes`, `link`: the last segment, its size, and the hash of its last frame.
    - `revision`, `skip`: all changes up to this revision are saved, and `skip` changes of the next.
    - `time_ms`: all commits up to this time are saved. `lag_ms`: how far log time was behind when nothing was left.
    - `renewed_ms`, `access_digest`: the log time since which leases are still to be saved, and the saved access keys.
    - `leaps`: from when to when the clock moved on and log time did not. That was an outage, or a wrong clock.
    - `fingerprint`, `access_fingerprint`: those of the last poll. With `is_lost`, the cluster no longer had them.
    - `first_segment`: where the chain began.
    - `salt`: a random value that is signed with each step, so that no other chain accepts it. Empty without keys.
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
    """`ancestors` begin with the cluster itself. `recipients` are the public keys that the follower last had.
    `problem` is the reason for an alarm that the cluster has not heard of yet. `label` is from `--labels`."""

    format: int
    ancestors: tuple[str, ...]
    recipients: tuple[str, ...]
    chains: list[Chain]
    problem: str = ""
    label: str = ""


class _AnyManifest(Struct):
    format: int


def _base_name(segment: int) -> str:
    return f"{segment:012d}.base"


def _segment_name(segment: int) -> str:
    return f"{segment:012d}.log"


def _names(chain: Chain) -> set[str]:
    """Return the files that the bases of a chain need."""
    segments = range(chain.bases[0].segment, chain.segment + 1) if chain.bases else ()
    return {*map(_segment_name, segments), *(_base_name(base.segment) for base in chain.bases)}


def _frame_hash(chain: Chain, name: str, previous: bytes, body: bytes) -> bytes:
    """Return the hash of a frame. If its signature covers the segment's name, so does the hash: a check must find a
    moved frame even without the key that signed it."""
    return hashlib.sha256(previous + (name.encode() if chain.salt else b"") + body).digest()


def read_manifest(path: str, trusted: Sequence[WriteKey]) -> tuple[Manifest, bool]:
    """Return the manifest of a directory, and whether `is_signed` accepts it.

    Raises `Refused` (`backup_damaged`, `backup_format_newer`), and OSError.
    """
    advice = "Each .base file is still a whole backup: `kvstore restore` takes it by its name"
    try:
        with open(os.path.join(path, MANIFEST), "rb", opener=regular) as file:
            first_line, _, body = file.read(_STEP_BYTES_MAX).partition(b"\n")
    except NotRegularFile:
        raise Refused(f"{path}/{MANIFEST} is a link or a special file. {advice}", code="backup_damaged") from None
    except FileNotFoundError:
        why = f"{path} has no {MANIFEST}: it is lost, or this is not a directory of `kvstore backup --follow`. {advice}"
        raise Refused(why, code="backup_damaged") from None
    sha256, _, signatures = first_line.partition(b" ")
    try:
        if hashlib.sha256(body).hexdigest().encode() != sha256:
            raise msgspec.DecodeError("its checksum is wrong")
        if msgspec.json.decode(body, type=_AnyManifest).format > FORMAT:
            raise Refused(f"a newer program has written {path}: use such a one", code="backup_format_newer")
        return msgspec.json.decode(body, type=Manifest), is_signed(trusted, signatures, "manifest", body)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise Refused(f"{path}/{MANIFEST} is damaged: {error}. {advice}", code="backup_damaged") from None


# --- writing ----------------------------------------------------------------------------------------------------------


class DirectoryWriter:
    """The follower's side of a directory. Use it from one thread at a time. Each method may raise OSError: close the
    writer then, because its `manifest` may be ahead of the disk."""

    def __init__(self, path: str, keys: Sequence[WriteKey]) -> None:
        """Make the directory if it is missing, and lock it. Raises `StartupError`, and what `read_manifest` raises.

        Unless `is_trusted` is true afterwards, call `set_aside` before any other method.
        """
        self.path = path
        self._is_closed = False  # the last segment
        self.keys, self.recipients = keys, tuple(sorted({key.recipient for key in keys}))
        self._encrypt = encrypter(keys) if keys else bytes
        with ExitStack() as stack:
            try:
                self.dir_fd = open_real_directory(path)
            except NotADirectoryError:
                why = f"a part of {path} is a symbolic link or a file. If you trust it, use {os.path.realpath(path)}"
                raise StartupError(why, code="backup_damaged") from None
            stack.callback(os.close, self.dir_fd)
            self._opener = partial(regular, dir_fd=self.dir_fd)
            sync_directory_of(path)
            found = [name for name in os.listdir(self.dir_fd) if name not in ("LOCK", "lost+found")]
            found = [name for name in found if not (name.endswith(".part") or _PREVIOUS.fullmatch(name))]
            if found and MANIFEST not in found:
                why = f"{path} has other files ({found[0]}) and no {MANIFEST}: use an empty directory"
                raise StartupError(why, code="data_dir_not_empty")
            if (release := SystemFiles().lock("LOCK", self.dir_fd)) is None:
                why = f"another `kvstore backup --follow` uses {path}: stop it, or use another directory"
                raise StartupError(why, code="data_dir_in_use")
            stack.callback(release)
            self.manifest, self.is_trusted = Manifest(FORMAT, (), self.recipients, []), True
            if MANIFEST in os.listdir(self.dir_fd):
                self.manifest, self.is_trusted = read_manifest(path, keys)
            if self.manifest.recipients and not keys:
                why = f"the backups in {path} are encrypted: give --write-key, or use another directory"
                raise StartupError(why, code="key_unusable")
            if self.is_trusted:
                self.remove_unused()
            self.close = stack.pop_all().close

    def sha256(self, name: str) -> bytes:
        """Return the hash of a file in the directory."""
        with open(name, "rb", opener=self._opener) as file:
            return hashlib.file_digest(file, "sha256").digest()

    def set_aside(self) -> str:
        """Move all backups into a subdirectory, return its name, and start with an empty manifest.

        The name follows from the manifest, which moves last, so the next start completes an interrupted move.
        """
        previous = f"previous-{self.sha256(MANIFEST).hex()[:8]}"
        with suppress(FileExistsError):
            os.mkdir(previous, 0o700, dir_fd=self.dir_fd)
        target = os.open(previous, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=self.dir_fd)
        try:
            for name in (*filter(_OWN_FILE.fullmatch, set(os.listdir(self.dir_fd)) - {MANIFEST}), MANIFEST):
                os.rename(name, name, src_dir_fd=self.dir_fd, dst_dir_fd=target)
            sync_directory_of(MANIFEST, target)
        finally:
            os.close(target)
        self.manifest, self.is_trusted = Manifest(FORMAT, (), self.recipients, []), True
        return previous

    def remove_previous(self, time_ms: int) -> None:
        """Delete what was set aside before `time_ms`, provided that our own backups reach back that far."""
        if any(base.time_ms <= time_ms for chain in self.manifest.chains for base in chain.bases):
            for name in filter(_PREVIOUS.fullmatch, os.listdir(self.dir_fd)):
                found = os.lstat(name, dir_fd=self.dir_fd)
                if stat.S_ISDIR(found.st_mode) and found.st_mtime * 1000 < time_ms:
                    shutil.rmtree(name, dir_fd=self.dir_fd)

    @property
    def chain(self) -> Chain:
        return self.manifest.chains[-1]

    def begin_chain(self, after: Fingerprint, time_ms: int, lag_ms: int) -> None:
        """Begin a chain with the changes after a revision. Call `begin_base` next."""
        chains = self.manifest.chains
        segment = chains[-1].segment if chains else 0
        self.manifest.format, salt = FORMAT, secrets.token_bytes(16) if self.keys else b""
        self.manifest.chains = [
            *(chain for chain in chains if chain.bases),
            Chain([], segment, after[0], time_ms, lag_ms, fingerprint=after, first_segment=segment + 1, salt=salt),
        ]

    def begin_base(self) -> tuple[int, str]:
        """Let the next step begin a segment. Returns its number, and the name for a base that begins with it."""
        self._is_closed = True
        return self.chain.segment + 1, _base_name(self.chain.segment + 1)

    def append(self, step: Step) -> None:
        """Write a step, and sync it. It counts after the next `commit`."""
        chain = self.chain
        if self._is_closed or chain.size_bytes >= SEGMENT_BYTES:
            chain.segment, chain.size_bytes, self._is_closed = chain.segment + 1, 0, False
        body = self._encrypt(isal_zlib.compress(msgspec.msgpack.encode(step), 1))
        if chain.salt:
            body = sign(self.keys, "step", chain.salt, _segment_name(chain.segment), chain.link, body) + b"\n" + body
        link = _frame_hash(chain, name := _segment_name(chain.segment), chain.link, body)
        with open(name, "r+b" if chain.size_bytes else "wb", opener=self._opener) as file:
            if file.seek(0, os.SEEK_END) != chain.size_bytes:
                raise OSError(errno.EIO, "another program has changed the last segment", name)
            file.write(len(body).to_bytes(4, "big") + link + body)
            file.flush()
            disk.sync_data(file.fileno())
        if not chain.size_bytes:
            sync_directory_of(name, self.dir_fd)
        chain.size_bytes += _FRAME_BYTES + len(body)
        chain.link = link

    def commit(self) -> None:
        """Replace the manifest on the disk."""
        assert self.is_trusted, "a manifest that somebody else may have written must never be signed"
        body = msgspec.json.encode(self.manifest) + b"\n"
        first_line = hashlib.sha256(body).hexdigest().encode() + b" " + sign(self.keys, "manifest", body)
        if not os.path.samestat(os.stat(self.path), os.fstat(self.dir_fd)):  # nobody would find these backups
            raise OSError(errno.ESTALE, "the directory was moved or replaced", self.path)
        with new_file(MANIFEST, self.dir_fd) as file:
            file.write(first_line.rstrip() + b"\n" + body)
            file.flush()
            disk.sync(file.fileno())
        sync_directory_of(MANIFEST, self.dir_fd)

    def drop_before(self, time_ms: int) -> bool:
        """Forget the bases and changes that no restore to `time_ms` or later needs. The newest base always stays.

        Returns whether there were any. Call `commit` and `remove_unused` then.
        """
        chains, is_dropped = self.manifest.chains, False
        while chains and chains[0].bases:
            oldest, bases = chains[0], chains[0].bases
            later = [base.time_ms for chain in chains[1:] for base in chain.bases]
            is_ahead = oldest.time_ms > chains[-1].time_ms  # its clock was wrong, so it would not get old
            if len(bases) > 1 and bases[1].time_ms <= time_ms:
                del bases[0]
                oldest.leaps = tuple(leap for leap in oldest.leaps if leap[1] > bases[0].time_ms)
            elif later and (oldest.time_ms < time_ms or (is_ahead and later[0] <= time_ms)):
                del chains[0]
            else:
                break
            is_dropped = True
        return is_dropped

    def remove_unused(self) -> None:
        """Remove our files that no base needs, and the rest of a step after the end. No base may be under way."""
        used = {MANIFEST}.union(*map(_names, self.manifest.chains))
        for name in os.listdir(self.dir_fd):
            if name not in used and _OWN_FILE.fullmatch(name):
                os.remove(name, dir_fd=self.dir_fd)
        for chain in self.manifest.chains:
            if chain.bases and self._size_of_last(chain) > chain.size_bytes:
                with open(_segment_name(chain.segment), "r+b", opener=self._opener) as file:
                    file.truncate(chain.size_bytes)

    def lost_file(self) -> str:
        """Return a file that the newest state needs, and that is missing or cut. Empty if there is none."""
        chain = self.chain
        needed = _names(msgspec.structs.replace(chain, bases=chain.bases[-1:]))
        if needed and self._size_of_last(chain) < chain.size_bytes:
            return _segment_name(chain.segment)
        return min(needed - set(os.listdir(self.dir_fd)), default="")

    def _size_of_last(self, chain: Chain) -> int:
        try:
            return os.stat(_segment_name(chain.segment), dir_fd=self.dir_fd).st_size
        except FileNotFoundError:
            return 0


# --- reading ----------------------------------------------------------------------------------------------------------


class KeyNeeded(Exception):
    """A backup is encrypted, and no private key was given."""


@contextmanager
def clear_text(file: BufferedReader, identity: Identity | None) -> Iterator[BinaryIO]:
    """Open the clear text of a backup for a block. Raises `KeyNeeded`, and what `decrypting` raises."""
    if not is_encrypted(file):
        yield file
    elif identity is None:
        raise KeyNeeded
    else:
        with decrypting(file, identity) as clear:
            yield clear


def check_file(file: BufferedReader, identity: Identity | None, trusted: Sequence[WriteKey]) -> BackupResult:
    """Read a backup to its end, and return what it has. Its `size_bytes` is 0. Raises as a restore does."""
    with clear_text(file, identity) as clear:
        header, end = (chunk for chunk in read_backup(clear, trusted) if isinstance(chunk, (Header, End)))
    assert isinstance(header, Header)
    assert isinstance(end, End)
    return BackupResult(header.revision, end.records, end.leases, 0, end.digest)


class Span(Struct, frozen=True):
    """All revisions and times that one chain can restore, with both ends."""

    first_revision: int
    last_revision: int
    first_ms: int
    last_ms: int
    bases: int

    def __str__(self) -> str:
        times = f"{show_time(self.first_ms)} to {show_time(self.last_ms)}"
        return f"revisions {self.first_revision} to {self.last_revision}, {times}"


class DirectoryReader:
    """A directory as it was when its manifest was read. A follower may go on meanwhile.

    All methods raise `Refused`, `KeyNeeded`, `StartupError` (`key_unusable`), and OSError.
    """

    def __init__(self, path: str, identity: Identity | None, trusted: Sequence[WriteKey]) -> None:
        """If there are `trusted` keys, accept only what one of them has signed."""
        self._path, self._identity = path, identity
        self.manifest, is_accepted = read_manifest(path, trusted)
        if not is_accepted:
            raise unauthenticated(path)
        # Without a private key, only `check` works. It compares all hashes with the manifest, so it needs no other
        # signature, and still passes when older files were signed with a write key that has been replaced.
        self._trusted = trusted if identity else ()
        self.spans = [
            Span(chain.bases[0].revision, chain.revision, chain.bases[0].time_ms, chain.time_ms, len(chain.bases))
            for chain in self.manifest.chains
            if chain.bases
        ]

    def replay(self, *, revision: int | None = None, at_ms: int | None = None, chain: int = 0) -> Replay:
        """Return the state at a revision or at a time. Without both, return the newest.

        With `chain`, look only in the chain with this number, from 1.
        """
        chains = self.manifest.chains
        if chain > len(self.spans):
            raise self._lacks(f"a chain {chain}")
        if chain:
            chains = chains[chain - 1 : chain]
        if revision is not None:
            what = f"revision {revision}"
            fit = [(c, base) for c in chains for base in c.bases if base.revision <= revision <= c.revision]
            last = fit[-1][0] if fit else None
            if last and any(c.is_lost or c.revision > last.bases[0].revision for c, _ in fit if c is not last):
                raise Refused(
                    f"the cluster has had revision {revision} twice, because its disks were rolled back to an earlier "
                    f"copy. Add --chain with a number, or use --at. {self._path} can restore {self._restorable()}",
                    code="backup_revision_unclear",
                )
        elif at_ms is not None:
            what = f"the state at {show_time(at_ms)}"
            fit = [(c, base) for c in chains for base in c.bases if base.time_ms <= at_ms <= c.time_ms]
            fit = self._of_one_clock(fit, at_ms)
        else:
            what = "a base for its newest changes"
            fit = [(c, base) for c in chains[-1:] for base in c.bases]
            if fit:
                revision, at_ms = chains[-1].revision, chains[-1].time_ms
        if not fit:
            raise self._lacks(what)
        found, base = fit[-1]
        # A base at the wanted revision may be much later than its commit, and 1.0.0 saved no ages of access keys.
        if at_ms is None and found.fingerprint is None:
            base = ([one for one in found.bases if one.revision < (revision or 0)] or found.bases[:1])[-1]
        parts = self._records(base), self._steps(found, base), partial(self._to_the_end, found, base)
        replay = Replay(self.manifest.ancestors, base.revision, *parts, revision=revision, at_ms=at_ms)
        numbered = enumerate(self.manifest.chains, 1)
        if lost := [str(number) for number, one in numbered if one.is_lost and one.segment < base.segment]:
            replay.warnings.append(
                "this state is from after a rollback of the cluster's disks, which may have brought removed access "
                f"keys back. The lost changes are in chain {' and '.join(lost)}: `kvstore backup --check` lists all"
            )
        return replay

    def _to_the_end(self, own: Chain, first: Base, warn: Callable[[str], None]) -> Iterator[tuple[AccessStep, bool]]:
        """Yield all steps from a base on, also those of later chains, each with whether it is of the chain `own`.

        If later steps cannot be read, warn, and go on at the next base. Its first step has all access keys again.
        """
        step = None
        for chain in self.manifest.chains:
            # While the first base of a chain is written, its steps are saved already.
            unfinished = Base(chain.first_segment, b"", chain.revision, chain.time_ms, b"")
            for base, following in pairwise([*(chain.bases or [unfinished]), None]):
                if base is None or base.segment < first.segment:
                    continue
                try:
                    for name, body in self._frames(chain, base):
                        if following is not None and name == _segment_name(following.segment):
                            break
                        step = self._step(name, body, AccessStep)
                        yield step, chain is own
                except (Refused, StartupError, KeyNeeded) as error:
                    if step is None:
                        raise
                    why = "They are encrypted: give --identity" if isinstance(error, KeyNeeded) else error.message
                    warn(
                        f"some changes after {show_time(step.until_ms)} cannot be read. If you have removed an access "
                        f"key or revoked a certificate since then, do it again. {why}"
                    )

    def _of_one_clock(self, fit: list[tuple[Chain, Base]], at_ms: int) -> list[tuple[Chain, Base]]:
        """Return those of `fit` that really saw this time. Raises `Refused` unless one chain did.

        If the times of two chains overlap, a clock was wrong. A leap in them is then no proof that nothing happened.
        """

        def is_leap(chain: Chain) -> bool:
            first_ms = chain.bases[0].time_ms
            overlapping = sum(span.first_ms <= chain.time_ms and first_ms <= span.last_ms for span in self.spans)
            return overlapping > 1 and any(since_ms < at_ms < until_ms for since_ms, until_ms in chain.leaps)

        seen = [(chain, base) for chain, base in fit if not is_leap(chain)]
        if fit and not (seen and seen[0][0] is seen[-1][0]):
            raise Refused(
                f"a clock of the cluster was wrong, so the state at {show_time(at_ms)} is not known. Use --revision, "
                f"or name another time. {self._path} can restore {self._restorable()}",
                code="backup_time_unclear",
            )
        return seen

    def check(self, progress: Callable[[int], object] = lambda size_bytes: None) -> bool:
        """Read all files, and raise unless each moment from the first base to the end can be restored.

        Returns whether the content was read. Without the private key, only hashes are compared.
        """
        is_read, done_bytes = True, 0
        for chain in self.manifest.chains:
            for base in chain.bases:
                path = os.path.join(self._path, _base_name(base.segment))
                with self._opened(_base_name(base.segment)) as file:
                    self._check_hash(base, file)
                    try:
                        self._check_digest(base, check_file(file, self._identity, self._trusted).digest)
                    except KeyNeeded:
                        is_read = False
                done_bytes += os.path.getsize(path)
                progress(done_bytes)
            revision = None
            for name, body in self._frames(chain, chain.bases[0]) if chain.bases else ():
                done_bytes += len(body)
                progress(done_bytes)
                if self._identity is None and body.startswith(MAGIC):
                    is_read, revision = False, None
                    continue
                step = self._step(name, body, Step)
                revisions = sorted({timed.commit.revision for timed in step.commits})
                if revision is not None and revisions != list(range(revision + 1, revision + 1 + len(revisions))):
                    raise self._damaged(name, f"lacks changes after revision {revision}")
                revision = step.revision
            if revision not in (None, chain.revision):
                raise self._damaged(_segment_name(chain.segment), f"lacks changes after revision {revision}")
        if not self.spans or not self.manifest.chains[-1].bases:
            raise self._lacks("a base for its newest changes")
        for (chain, before), (following, after) in pairwise(zip(self.manifest.chains, self.spans, strict=True)):
            is_upgrade = chain.fingerprint is None and following.fingerprint is not None
            if is_upgrade and after.first_revision >= before.last_revision:
                continue
            why = ": the cluster's disks were rolled back to an earlier copy" * chain.is_lost
            raise self._lacks(f"the changes from {show_time(before.last_ms)} to {show_time(after.first_ms)}{why}")
        return is_read

    def _lacks(self, what: str) -> Refused:
        return Refused(
            f"{self._path} does not have {what}. It can restore {self._restorable()}", code="backup_incomplete"
        )

    def _restorable(self) -> str:
        if len(self.spans) > 1:
            return "; and ".join(f"{span} (chain {number})" for number, span in enumerate(self.spans, 1))
        return str(self.spans[0]) if self.spans else "nothing yet: wait until the follower has written a base"

    def _damaged(self, name: str, why: str) -> Refused:
        return Refused(
            f"{os.path.join(self._path, name)} {why}. Get it from a copy, or restore a moment that does not need it",
            code="backup_damaged",
        )

    def _opened(self, name: str) -> BufferedReader:
        try:
            return open(os.path.join(self._path, name), "rb", opener=regular)
        except NotRegularFile:
            raise self._damaged(name, "is a link or a special file") from None
        except FileNotFoundError:
            raise self._damaged(name, "is missing") from None

    def _check_hash(self, base: Base, file: BufferedReader) -> None:
        if hashlib.file_digest(file, "sha256").digest() != base.sha256:
            raise self._damaged(_base_name(base.segment), "is damaged")
        file.seek(0)

    def _check_digest(self, base: Base, digest: bytes) -> None:
        if base.digest not in (b"", digest):  # 2.0.0 saved none
            raise self._damaged(_base_name(base.segment), "was replaced while it was being read")

    def _records(self, base: Base) -> Generator[Commit, None, None]:
        with self._opened(_base_name(base.segment)) as file:
            self._check_hash(base, file)
            with clear_text(file, self._identity) as clear:
                for chunk in read_backup(clear, self._trusted):
                    if isinstance(chunk, Records):
                        yield Commit(base.revision, 0, chunk.records, ())
                    elif isinstance(chunk, End):
                        self._check_digest(base, chunk.digest)

    def _steps(self, chain: Chain, base: Base) -> Generator[Step, None, None]:
        step = None
        try:
            for name, body in self._frames(chain, base):
                step = self._step(name, body, Step)
                yield step
        except Refused as error:
            if step is None or step.revision < base.revision:
                raise
            whole = f"{error.message}. The changes are whole up to --revision {step.revision}"
            raise Refused(whole, code=error.code) from None

    def _frames(self, chain: Chain, base: Base) -> Iterator[tuple[str, bytes]]:
        """Yield the file and the body of each frame, from the beginning of a base to the end of its chain."""
        link, name = base.link, ""
        base_links = {one.segment: one.link for one in chain.bases}
        for segment in range(base.segment, chain.segment + 1):
            before, name = name, _segment_name(segment)
            if link != base_links.get(segment, link):  # a restore from that base would fail
                raise self._damaged(before, f"is cut, or does not end as {MANIFEST} says")
            with self._opened(name) as file:
                end = chain.size_bytes if segment == chain.segment else os.fstat(file.fileno()).st_size
                while (offset := file.tell()) < end or not offset:
                    frame = file.read(_FRAME_BYTES)
                    body = file.read(min(int.from_bytes(frame[:4], "big"), _STEP_BYTES_MAX))
                    position, link = (chain.salt, name, link), _frame_hash(chain, name, link, body)
                    if link != frame[4:] or len(body) != int.from_bytes(frame[:4], "big"):
                        other = f", or {before} is cut" if before and not offset else ""
                        raise self._damaged(name, f"is cut or damaged at offset {offset}{other}")
                    signatures, _, body = body.partition(b"\n") if chain.salt else (b"", b"", body)
                    if not is_signed(self._trusted, signatures, "step", *position, body):
                        raise self._damaged(name, f"has a step at offset {offset} that your key has not signed there")
                    yield name, body
        if link != chain.link:
            raise self._damaged(name, f"does not end as {MANIFEST} says")

    def _step(self, name: str, body: bytes, kind: type[_Step]) -> _Step:
        if body.startswith(MAGIC):
            if self._identity is None:
                raise KeyNeeded
            body = self._identity.decrypt(body)
        try:
            return msgspec.msgpack.decode(zlib.decompressobj().decompress(body, _STEP_BYTES_MAX), type=kind)
        except (zlib.error, msgspec.DecodeError) as error:
            raise self._damaged(name, f"cannot be read ({error})") from None
