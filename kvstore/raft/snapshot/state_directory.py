"""Manages `DATA/state`, and tracks which of its subdirectories is the current state.

    CURRENT         the name of the current state, with a checksum; replaced atomically and durably
    DAMAGED         a record of confirmed damage to the state, which keeps the alarm active until it is repaired
    state-N         the current state, or one that is being received
    checkpoint-N    a copy that is being sent to a peer
    repair          receives a replacement while the state cannot be opened
    damaged-N       a quarantined state, which keeps the alarm active until an operator deletes it
    damaged-files   a record that other damaged files were replaced, which also keeps the alarm active
    diverged-N      a state that differed from other replicas, which keeps its alarm active until an operator deletes it

A *note* is a small file inside a state's directory. It lasts as long as that state, and is not part of its snapshots.

The `CURRENT` pointer is needed because a rename cannot replace a non-empty directory. Directories that are neither
current nor quarantined are removed at startup, so a received snapshot takes effect only when `switch` returns.
"""

from __future__ import annotations

import re
from contextlib import suppress
from itertools import count

import google_crc32c

from kvstore.protocol.errors import StartupError
from kvstore.system.env import Files

_POINTER = "CURRENT"
_MARKER = "DAMAGED"
_REPAIR = "repair"
_QUARANTINE = "damaged-"
_DIVERGED_PREFIX = "diverged-"
DIVERGED_NOTE = "DIVERGED"
"""Says why a state must be replaced. A state with this note is quarantined instead of removed."""
_INITIAL_STATE = "state-0"
_STATE_NAME = re.compile(r"state-\d{1,15}")
# The only files in a state whose creation was interrupted.
_NON_DATA_FILE = re.compile(r"LOCK|LOG.*|IDENTITY|MANIFEST-0*1|rocksdict-config\.json|.*tmp")
_NUMBERED_NAME = re.compile(r"(?:state|checkpoint)-(\d{1,15})")


class StateDirectory:
    """Allocates paths for states and checkpoints. Only `remove_leftovers` and `write_note` may run in a thread."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._damage_path = f"{directory}/{_MARKER}"
        self._current = ""
        self._in_use: set[str] = set()
        self._next_number = 0
        self._retained_path = ""
        # As of the last call of `quarantined`:
        self.has_damaged = False
        self.has_diverged = False

    def current(self) -> str:
        """Return the path of the current state, durably creating the pointer if necessary.

        The state machine creates the directory itself. Raises `StartupError(state_damaged)` or OSError.
        """
        if not self._current:
            files = self._files
            directory = self._directory
            name = self._read_pointer()
            if not files.exists(f"{directory}/{_POINTER}"):
                files.make_dirs(directory)
                files.sync_dir(directory.rpartition("/")[0])
                self._point_to(name)
            self._current = name
        return f"{self._directory}/{self._current}"

    def peek(self) -> str:
        """Return the path of the current state without writing anything."""
        return f"{self._directory}/{self._read_pointer()}"

    def existing_path(self) -> str:
        """Return the path of the current state, or "" if it has not been created yet."""
        path = self.peek()
        return "" if all(map(_NON_DATA_FILE.fullmatch, self._files.list_dir(path))) else path

    @property
    def is_from_snapshot(self) -> bool:
        return self._current != _INITIAL_STATE

    def read_note(self, name: str) -> bytes:
        """Return a note of the current state, or b"" if there is none. Raises as `current` does."""
        path = f"{self.peek()}/{name}"
        return self._files.read(path) if self._files.exists(path) else b""

    def write_note(self, name: str, content: bytes) -> None:
        """Durably attach a note to the current state. Raises OSError."""
        self._files.replace(f"{self.current()}/{name}", content)

    def diverged_states(self) -> list[str]:
        """Return the paths of the states that have a `DIVERGED_NOTE`, but are not quarantined yet."""
        names = filter(_STATE_NAME.fullmatch, self._files.list_dir(self._directory))
        paths = [f"{self._directory}/{name}" for name in names]
        return [path for path in paths if self._files.exists(f"{path}/{DIVERGED_NOTE}")]

    def pointer(self) -> tuple[str, bytes]:
        """Return the pointer file's path and expected contents."""
        return f"{self._directory}/{_POINTER}", _encode(self._current)

    def _read_pointer(self) -> str:
        """Return the current state's name, which defaults to the initial one. Raises `StartupError(state_damaged)`."""
        files = self._files
        directory = self._directory
        pointer = f"{directory}/{_POINTER}"
        name = _INITIAL_STATE
        if files.exists(pointer):
            # The previous process may have crashed after renaming the pointer but before syncing the directory. Sync it
            # before the log relies on this state, or a power loss could bring back the old pointer.
            files.sync_dir(directory)
            name = _decode(pointer, files.read(pointer))
        others = [other for other in files.list_dir(directory) if _STATE_NAME.fullmatch(other) and other != name]
        if others and not files.exists(f"{directory}/{name}"):
            raise StartupError(
                f"{pointer} points to {name}, but the directory only contains {', '.join(others)}. If {name} was "
                "moved, put it back",
                code="state_damaged",
            )
        return name

    def new_state(self) -> str:
        """Reserve a unique path for an incoming snapshot, without creating it."""
        return self._reserve_path("state")

    def new_checkpoint(self) -> str:
        """Reserve a path for an outgoing checkpoint, on the same file system so that files can be hard-linked."""
        return self._reserve_path("checkpoint")

    def release(self, path: str) -> None:
        """Release a reserved path, so that its contents can be removed."""
        if path != self._retained_path:
            self._in_use.discard(path)

    def retain(self, path: str) -> None:
        """Keep a path until the next start, even if it is released."""
        self._in_use.add(path)
        self._retained_path = path

    def switch(self, path: str) -> None:
        """Durably switch to the state in `path`, whose contents must already be synced.

        The previous state becomes a leftover. If this raises OSError, the node must stop, because the pointer on disk
        may refer to either state.
        """
        directory, _, name = path.rpartition("/")
        assert directory == self._directory
        assert _STATE_NAME.fullmatch(name), f"{path} is not a state path"
        self._files.sync_dir(directory)
        # If the write fails, keep both states until the next startup reads the pointer.
        self.retain(path)
        self._point_to(name)
        self._retained_path = ""
        self._in_use.discard(path)

    def leftovers(self) -> list[str]:
        """Return the paths that are not current, reserved or quarantined."""
        protected = {self.current(), f"{self._directory}/{_POINTER}", *self.quarantined()} | self._in_use
        protected.update(self.diverged_states(), [self._damage_path])
        paths = [f"{self._directory}/{name}" for name in self._files.list_dir(self._directory)]
        return [path for path in paths if path not in protected]

    def remove_leftovers(self, paths: list[str]) -> None:
        """Remove the paths that `leftovers` returned. This is slow, so it may run in a thread. Raises OSError."""
        for path in paths:
            if self._files.is_dir(path):
                self._files.remove_tree(path)
            elif self._files.exists(path):
                self._files.remove(path)

    def sweep(self) -> None:
        """Remove everything that a crash left behind. Call this at startup, before any path is reserved."""
        self.quarantine_diverged()
        self.remove_leftovers(self.leftovers())

    def quarantine_diverged(self) -> str:
        """Quarantine a diverged state that has been replaced, and return its new path, or "". Raises OSError."""
        quarantine = ""
        for path in self.diverged_states():
            if path != self.current():
                quarantine = _first_unused(f"{self._directory}/{_DIVERGED_PREFIX}", self.quarantined())
                self._files.rename(path, quarantine)
                self.has_diverged = True
        return quarantine

    def recorded_damage(self) -> str:
        """Return the description of the damage that is not yet repaired, or "". Raises OSError."""
        if not self._files.exists(self._damage_path):
            return ""
        description = b""
        with suppress(OSError):  # it was written to a failing disk, and only aids diagnosis
            description = self._files.read(self._damage_path)
        return description.decode(errors="replace") or "the state is damaged"

    def record_damage(self, damage: str) -> None:
        """Record durably that the state is damaged, until `record_repair` or `replace_damaged`. Raises OSError."""
        self._files.replace(self._damage_path, damage.encode())

    def record_repair(self, damage: str) -> None:
        """Record durably that the state is intact again, although nothing was quarantined. Raises OSError."""
        self.record_rewrite(damage)
        self._remove_damage_record()

    def _remove_damage_record(self) -> None:
        if self._files.exists(self._damage_path):
            self._files.remove(self._damage_path)  # if a crash undoes this, the state is only verified again

    def record_rewrite(self, damage: str) -> None:
        """Record durably that damaged files are being replaced without a quarantine. Raises OSError."""
        self.has_damaged = True
        directory = f"{self._directory}/{_QUARANTINE}files"
        self._files.make_dirs(directory)
        self._files.replace(f"{directory}/REWRITTEN", damage.encode())
        self._files.sync_dir(self._directory)

    def quarantined(self) -> list[str]:
        """Return the paths of all quarantined states, and of the record of rewritten files."""
        names = self._files.list_dir(self._directory)
        self.has_damaged = any(name.startswith(_QUARANTINE) for name in names)
        self.has_diverged = any(name.startswith(_DIVERGED_PREFIX) for name in names)
        return [f"{self._directory}/{name}" for name in names if name.startswith((_QUARANTINE, _DIVERGED_PREFIX))]

    def completed_repairs(self) -> int:
        """Return the number of quarantined states, excluding any left by an interrupted repair."""
        markers = (f"{path}/{name}" for path in self.quarantined() for name in (_MARKER, DIVERGED_NOTE))
        return sum(map(self._files.exists, markers))

    def for_repair(self) -> StateDirectory:
        """Return an empty directory that can receive the replacement of a damaged state. Raises OSError."""
        self._files.remove_tree(f"{self._directory}/{_REPAIR}")
        repair_directory = StateDirectory(self._files, f"{self._directory}/{_REPAIR}")
        repair_directory.current()
        return repair_directory

    def replace_damaged(self, path: str, damage: str) -> str:
        """Switch to the synced checkpoint in `path`, and return the old state's quarantine path. Raises OSError.

        The pointer is switched before the old files are moved, so a crash leaves either the old state or the new one.
        """
        files = self._files
        directory = self._directory
        quarantine = _first_unused(f"{directory}/{_QUARANTINE}", self.quarantined())
        replacement = _first_unused("state-", files.list_dir(directory))
        is_diverged = bool(self.diverged_states())
        if not is_diverged:
            files.make_dirs(quarantine)
        files.rename(path, f"{directory}/{replacement}")
        self.switch(f"{directory}/{replacement}")
        if is_diverged:
            return self.quarantine_diverged()
        for name in files.list_dir(directory):
            if name != replacement and _STATE_NAME.fullmatch(name):
                files.rename(f"{directory}/{name}", f"{quarantine}/{name}")
        files.replace(f"{quarantine}/{_MARKER}", damage.encode())
        self._remove_damage_record()
        files.sync_dir(directory)
        return quarantine

    def _reserve_path(self, kind: str) -> str:
        self.current()  # sets `_current`: its number is taken even if its directory does not exist yet
        matches = [_NUMBERED_NAME.fullmatch(name) for name in (self._current, *self._files.list_dir(self._directory))]
        self._next_number = max([self._next_number, *(int(match[1]) + 1 for match in matches if match)])
        path = f"{self._directory}/{kind}-{self._next_number}"
        self._next_number += 1
        self._in_use.add(path)
        return path

    def _point_to(self, name: str) -> None:
        self._files.replace(f"{self._directory}/{_POINTER}", _encode(name))
        self._current = name


def _first_unused(prefix: str, taken: list[str]) -> str:
    candidates = (f"{prefix}{number}" for number in count(1))
    return next(candidate for candidate in candidates if candidate not in taken)


def _encode(name: str) -> bytes:
    return b"%s %08x\n" % (name.encode(), google_crc32c.value(name.encode()))


def _decode(pointer: str, content: bytes) -> str:
    name = content.decode("ascii", "replace").partition(" ")[0]
    if not _STATE_NAME.fullmatch(name) or content != _encode(name):
        raise StartupError(
            f"{pointer} is damaged, so the current state directory cannot be determined",
            code="state_damaged",
        )
    return name
