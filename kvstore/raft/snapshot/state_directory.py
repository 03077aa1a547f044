"""The directory `DATA/state`, and which of its directories holds the current state.

    CURRENT         the name of the current state, with a checksum; replaced atomically and durably
    state-N         a state: the current one, or one that is being received
    checkpoint-N    a copy that is being sent to a peer
    repair          where a replacement arrives while the state cannot be opened
    damaged-N       the files of a state that was replaced. They keep the alarm on until an operator deletes them
    damaged-files   a note about another file that was damaged and rewritten, with the same effect

The pointer `CURRENT` is needed because a directory cannot be renamed over another that is not empty. A directory that
is neither named by `CURRENT` nor in use is a leftover of a crash, and the next start removes it. So a received snapshot
counts only when `switch` has returned.
"""

from __future__ import annotations

import re
from itertools import count

import google_crc32c

from kvstore.protocol.errors import StartupError
from kvstore.system.env import Files

_POINTER = "CURRENT"
_MARKER, _REPAIR, _QUARANTINE = "DAMAGED", "repair", "damaged-"
_FIRST = "state-0"
_STATE = re.compile(r"state-\d{1,15}")
# All that exists of a state whose creation was interrupted.
_WITHOUT_DATA = re.compile(r"LOCK|LOG.*|IDENTITY|MANIFEST-0*1|rocksdict-config\.json|.*tmp")
_NUMBERED = re.compile(r"(?:state|checkpoint)-(\d{1,15})")


class StateDirectory:
    """Gives out paths for states and checkpoints. Call it on the loop; only `remove_leftovers` may run in a thread."""

    def __init__(self, files: Files, directory: str) -> None:
        self._files = files
        self._directory = directory
        self._current = ""
        self._in_use: set[str] = set()
        self._next = 0
        self._retained = ""
        self.has_quarantine = False  # as of the last call of `quarantined`

    def current(self) -> str:
        """Return the path of the current state. If there is no pointer yet, make it durably.

        The state machine makes the directory itself. Raises `StartupError(state_damaged)`, OSError.
        """
        if not self._current:
            files, directory = self._files, self._directory
            name = self._read_pointer()
            if not files.exists(f"{directory}/{_POINTER}"):
                files.make_dirs(directory)
                files.sync_dir(directory.rpartition("/")[0])
                self._point_to(name)
            self._current = name
        return f"{self._directory}/{self._current}"

    def peek(self) -> str:
        """Like `current`, but write nothing."""
        return f"{self._directory}/{self._read_pointer()}"

    def found(self) -> str:
        """Like `peek`, but return "" if the state has not been created yet."""
        path = self.peek()
        return "" if all(map(_WITHOUT_DATA.fullmatch, self._files.list_dir(path))) else path

    def pointer(self) -> tuple[str, bytes]:
        """Return the path of the pointer, and what it must contain."""
        return f"{self._directory}/{_POINTER}", _encode(self._current)

    def _read_pointer(self) -> str:
        """Return the name in the pointer, or the first name if there is no pointer. Raises
        `StartupError(state_damaged)`."""
        files, directory = self._files, self._directory
        pointer = f"{directory}/{_POINTER}"
        name = _FIRST
        if files.exists(pointer):
            # The log will rely on this state, so its name must be durable. An earlier process may have renamed the
            # pointer and died before it synced the directory. Then a power loss would bring back the old name.
            files.sync_dir(directory)
            name = _decode(pointer, files.read(pointer))
        others = [other for other in files.list_dir(directory) if _STATE.fullmatch(other) and other != name]
        if others and not files.exists(f"{directory}/{name}"):
            raise StartupError(
                f"{pointer} names {name}, but there is only {', '.join(others)}. If {name} was moved, put it back",
                code="state_damaged",
            )
        return name

    def new(self) -> str:
        """Return a new path for a checkpoint that arrives. It does not exist yet, and is never given out twice."""
        return self._fresh("state")

    def new_checkpoint(self) -> str:
        """Return a new path for a copy to be sent. It is on the same file system, so files can be linked."""
        return self._fresh("checkpoint")

    def release(self, path: str) -> None:
        """Note that a path from `new` or `new_checkpoint` is no longer in use. Anything there is a leftover now."""
        if path != self._retained:
            self._in_use.discard(path)

    def retain(self, path: str) -> None:
        """Keep a path until the next start, even if it is released."""
        self._in_use.add(path)
        self._retained = path

    def switch(self, path: str) -> None:
        """Make a path from `new` the current state, durably. Everything in it must be synced already.

        The state that was current before is a leftover now. If this raises OSError, the node must not go on: the disk
        may hold either name.
        """
        directory, _, name = path.rpartition("/")
        assert directory == self._directory
        assert _STATE.fullmatch(name), f"{path} did not come from new()"
        self._files.sync_dir(directory)
        # If this fails, the disk may name either state. Then both stay until the next start reads the name.
        self.retain(path)
        self._point_to(name)
        self._retained = ""
        self._in_use.discard(path)

    def leftovers(self) -> list[str]:
        """Return the paths that are neither current nor in use."""
        kept = {self.current(), f"{self._directory}/{_POINTER}", *self.quarantined()} | self._in_use
        paths = [f"{self._directory}/{name}" for name in self._files.list_dir(self._directory)]
        return [path for path in paths if path not in kept]

    def remove_leftovers(self, paths: list[str]) -> None:
        """Remove the paths that `leftovers` returned. May run in a thread, because freeing space takes time.

        Raises OSError.
        """
        for path in paths:
            if self._files.is_dir(path):
                self._files.remove_tree(path)
            elif self._files.exists(path):
                self._files.remove(path)

    def sweep(self) -> None:
        """Remove everything that a crash left behind. Call it at the start, before any path is in use."""
        self.remove_leftovers(self.leftovers())

    def record_rewrite(self, damage: str) -> None:
        """Record durably that a damaged file outside the state is being rewritten. Raises OSError."""
        self.has_quarantine, folder = True, f"{self._directory}/{_QUARANTINE}files"
        self._files.make_dirs(folder)
        self._files.replace(f"{folder}/REWRITTEN", damage.encode())
        self._files.sync_dir(self._directory)

    def quarantined(self) -> list[str]:
        """Return the paths of the damaged states that are kept for inspection."""
        names = [name for name in self._files.list_dir(self._directory) if name.startswith(_QUARANTINE)]
        self.has_quarantine = bool(names)
        return [f"{self._directory}/{name}" for name in names]

    def completed_repairs(self) -> int:
        """Return how many of the kept states were replaced. A crash during a repair may leave a further folder."""
        return sum(self._files.exists(f"{path}/{_MARKER}") for path in self.quarantined())

    def for_repair(self) -> StateDirectory:
        """Return an empty directory that can receive the replacement of a damaged state. Raises OSError."""
        self._files.remove_tree(f"{self._directory}/{_REPAIR}")
        receiving = StateDirectory(self._files, f"{self._directory}/{_REPAIR}")
        receiving.current()
        return receiving

    def replace_damaged(self, path: str, damage: str) -> str:
        """Make the synced checkpoint in `path` the state, and return where the damaged files are now. Raises OSError.

        The pointer is switched before the old files are moved, so a crash leaves either the old state or the new one.
        """
        files, directory, earlier = self._files, self._directory, self.quarantined()
        kept = next(one for number in count(1) if (one := f"{directory}/{_QUARANTINE}{number}") not in earlier)
        names = files.list_dir(directory)
        replacement = next(name for number in count(1) if (name := f"state-{number}") not in names)
        files.make_dirs(kept)
        files.rename(path, f"{directory}/{replacement}")
        self.switch(f"{directory}/{replacement}")
        for name in files.list_dir(directory):
            if name != replacement and _STATE.fullmatch(name):
                files.rename(f"{directory}/{name}", f"{kept}/{name}")
        files.replace(f"{kept}/{_MARKER}", damage.encode())
        files.sync_dir(directory)
        return kept

    def _fresh(self, kind: str) -> str:
        self.current()  # sets `_current`: its number is taken even if its directory does not exist yet
        numbers = [_NUMBERED.fullmatch(name) for name in (self._current, *self._files.list_dir(self._directory))]
        self._next = max([self._next, *(int(number[1]) + 1 for number in numbers if number)])
        path = f"{self._directory}/{kind}-{self._next}"
        self._next += 1
        self._in_use.add(path)
        return path

    def _point_to(self, name: str) -> None:
        self._files.replace(f"{self._directory}/{_POINTER}", _encode(name))
        self._current = name


def _encode(name: str) -> bytes:
    return b"%s %08x\n" % (name.encode(), google_crc32c.value(name.encode()))


def _decode(pointer: str, content: bytes) -> str:
    name = content.decode("ascii", "replace").partition(" ")[0]
    if not _STATE.fullmatch(name) or content != _encode(name):
        raise StartupError(
            f"{pointer} is damaged, so it is not known which directory beside it holds the state",
            code="state_damaged",
        )
    return name
