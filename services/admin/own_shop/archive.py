"""The backups of a shop's folder, and their keys. `backup.py` writes them, and `restore.py` reads them.

    shop-ID/                    the id follows from the keys, so no shop deletes the backups of another one
      CLUSTER-ID-PLACE/         a generation. A new one begins after a restore, and after a failed check (with .1, .2 …)
        store/                  the directory of `kvstore backup --follow`
        files-DATE.zip.age      the files that are not in the store, as they were at the end of that day

The file `backup-keys` has two private keys of age, and never changes: all other secrets are in the backups. The first
key is for the store, whose manifest shows its public key. The second is for the files. Its public key stays secret, so
that somebody who can write to the backups cannot plant settings or code.

Each archive contains the time at which it was saved, and the store's signed manifest has that of the newest one as its
label. So an older archive cannot take the place of the newest.
"""

from __future__ import annotations

import hashlib
import io
import os
import re
import stat
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, NamedTuple
from zipfile import ZIP_DEFLATED, ZipFile

import msgspec
import pyrage

import kvstore
from services.admin.own_shop.folder import FIRST_ADMIN, KEYS, SETTINGS, TOKEN
from services.shared.overlay import overlay_files
from services.shared.private_files import SECRETS, replace_file
from services.shared.store.master_keys import MASTER_KEY
from services.shared.untrusted_files import read_inside

ERASURES: Final = "data/erased-accounts"
SAVED_AT: Final = "saved-at"  # under this name, `unpack` adds the time: milliseconds since 1970, or 0 for 2.0.0
MASTER_KEYS: Final = tuple(str(SECRETS / name) for name in MASTER_KEY.values())
_SAVED: Final = (SETTINGS, "overlay", "*.py", SECRETS, "data/access", ERASURES, FIRST_ADMIN, TOKEN)
_MANIFEST: Final = "store/MANIFEST"
_BYTES_MAX: Final = 100 * 2**20  # the files are packed in memory, and again after each erasure
_READ_BYTES_MAX: Final = 2 * _BYTES_MAX  # leaves room for the headers of zip and age
_TimeMs = Annotated[int, msgspec.Meta(ge=0, lt=2**47)]  # a later time may not be a valid date


class _Base(msgspec.Struct):
    time_ms: _TimeMs


class _Chain(msgspec.Struct):
    time_ms: _TimeMs
    bases: list[_Base]


class _Manifest(msgspec.Struct):
    chains: list[_Chain]


def read_untrusted(path: Path) -> bytes:
    """Return a file of the backups, which anybody may have planted. Raises OSError and `kvstore.StartupError`.

    Unlike `read_inside`, this accepts hard links, because tools such as rsnapshot make them."""
    with open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NOFOLLOW | os.O_NONBLOCK)) as file:
        if not stat.S_ISREG((found := os.fstat(file.fileno())).st_mode) or found.st_size > _READ_BYTES_MAX:
            why = f"{path} is a special file, or too large for a backup: get it from a copy, or move it away"
            raise kvstore.StartupError(why, code="backup_damaged")
        return file.read(found.st_size)


def make_keys(folder: Path) -> None:
    """Make the keys of a shop's backups, unless it has them. Raises OSError, and `kvstore.StartupError` if they were
    removed: with new ones, the owner's copy would be useless."""
    if not (folder / KEYS).exists():
        if (used := folder / "data/backup-cluster-id").exists():
            why = f"{KEYS} is missing: put your copy back. To get new keys, delete {used}, and later the old backups"
            raise kvstore.StartupError(why, code="key_unusable")
        keys = "".join(f"{pyrage.x25519.Identity.generate()}\n" for _ in range(2))
        replace_file(folder / KEYS, f"# Keep a copy of these keys, but not beside the backups.\n{keys}".encode())


class Keys:
    def __init__(self, path: Path) -> None:
        """Read the file. Raises OSError and `kvstore.StartupError`."""
        words = [word for word in path.read_text(errors="replace").split() if word.startswith("AGE-SECRET-KEY-")]
        try:
            of_store, self._of_files = map(pyrage.x25519.Identity.from_str, words)
        except (ValueError, pyrage.IdentityError):
            why = f"{path} is damaged, or is not the file {KEYS} of a shop: use your copy of that file"
            raise kvstore.StartupError(why, code="key_unusable") from None
        self.recipient = str(of_store.to_public())
        self.shop = f"shop-{hashlib.sha256(self.recipient.encode()).hexdigest()[:12]}"

    def pack(self, folder: Path, files: list[Path], saved_ms: int = 0) -> bytes:
        """Return an encrypted archive of files of the folder. Raises OSError and `kvstore.StartupError`."""
        if sum(path.stat().st_size for path in files) > _BYTES_MAX:
            raise kvstore.StartupError(f"the shop's files have over {_BYTES_MAX >> 20} MiB: make the overlay smaller")
        with ZipFile(packed := io.BytesIO(), "w", ZIP_DEFLATED) as archive:
            archive.comment = b"%d" % saved_ms
            for path in files:
                name = path.relative_to(folder)
                top, *inner = name.parts  # in the overlay, a link may have replaced the file since it was listed
                content = read_inside(folder / top, Path(*inner)) if top == "overlay" else path.read_bytes()
                try:
                    archive.writestr(str(name), content)
                except UnicodeEncodeError:
                    raise kvstore.StartupError(f"the name {bytes(path)!r} is not UTF-8: rename that file") from None
        return bytes(pyrage.encrypt(packed.getvalue(), [self._of_files.to_public()]))

    def unpack(self, path: Path) -> dict[str, bytes]:
        """Return the files of an archive, by name. Raises OSError and `kvstore.StartupError`."""
        try:
            with ZipFile(io.BytesIO(pyrage.decrypt(read_untrusted(path), [self._of_files]))) as archive:
                if foreign := [name for name in archive.namelist() if not _is_saved(Path(name))]:
                    raise pyrage.DecryptError(f"no shop saves a file named {foreign[0]!r}")
                return {name: archive.read(name) for name in archive.namelist()} | {SAVED_AT: archive.comment or b"0"}
        except pyrage.DecryptError as error:
            why = f"{path} is damaged ({error}): get it from a copy, or move it away to use the files of other days"
            raise kvstore.StartupError(why, code="backup_damaged") from None


def _is_saved(name: Path) -> bool:
    """Return whether a backup may contain this path. A restore writes no other."""
    is_inside = not name.is_absolute() and ".." not in name.parts
    return is_inside and any(("/" / path).match(f"/{one}") for path in (name, *name.parents) for one in _SAVED)


def files_to_save(folder: Path) -> list[Path]:
    """Return the files that a restore needs besides the store, without hidden ones. Raises OSError.

    Links are followed, except within the overlay: a restore would turn a link to a secret into a public file."""
    overlay = folder / "overlay"
    found = [path for pattern in _SAVED for path in folder.glob(str(pattern)) if path != overlay]
    for directory in filter(Path.is_dir, found):  # the list grows meanwhile
        found += [one for one in directory.iterdir() if one.name[0] != "."]
    public = [overlay / name for name in overlay_files(overlay)]
    found += [one for one in public if not one.is_symlink() and one.stat().st_nlink == 1]
    return sorted(filter(Path.is_file, found))


class Generation(NamedTuple):
    """The backups of one cluster, which can restore the times from `first_ms` to `last_ms`. Both are 0 until its first
    base is complete. `chains` counts those that have a base."""

    last_ms: int
    first_ms: int
    path: Path
    chains: int = 0

    @classmethod
    def read(cls, path: Path) -> Generation:
        """Read the times from the manifest (kvstore/backup/directory.py). Raises OSError and `kvstore.StartupError`."""
        manifest = path / _MANIFEST
        if not any(manifest.parent.glob("*.base")) and not manifest.exists():
            return cls(0, 0, path)
        checksum, _, body = (read_untrusted(manifest) if manifest.exists() else b"").partition(b"\n")
        if checksum.partition(b" ")[0] == hashlib.sha256(body).hexdigest().encode():
            with suppress(msgspec.DecodeError, RecursionError):  # anybody can compute the checksum
                if whole := [chain for chain in msgspec.json.decode(body, type=_Manifest).chains if chain.bases]:
                    return cls(whole[-1].time_ms, whole[0].bases[0].time_ms, path, len(whole))
                return cls(0, 0, path)
        advice = f"Get it from a copy, or restore from the last .base file beside it, or else move {path} away"
        raise kvstore.StartupError(f"{manifest} is missing or damaged. {advice}", code="backup_damaged")


def is_restorable(generation: Path) -> bool:
    """Return whether a generation that is being written has its first base and its files."""
    return bool((generation / _MANIFEST).exists() and Generation.read(generation).last_ms and archives_in(generation))


def series_of(generation: Path) -> list[Path]:
    """Return the generations of the same cluster and place, the newest first."""
    name = re.compile(rf"{re.escape(generation.stem)}(\.[0-9]+)?")
    return sorted((one for one in generation.parent.glob("*/") if name.fullmatch(one.name)), key=number_of)[::-1]


def number_of(generation: Path) -> int:
    """Return how many generations of its series came before this one."""
    return int(number) if (number := generation.suffix[1:]).isdecimal() else 0


def archives_in(generation: Path) -> list[Path]:
    """Return the archives of files, the newest first."""
    return sorted(generation.glob("files-*.zip.age"), reverse=True)
