"""Checks a data directory before anything in it is opened for writing.

Opening for writing can destroy data. For example, RocksDB mistakes a damaged manifest for a torn write, and deletes the
tables that it no longer lists. Only the log reveals that the remaining state is too old.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import TypeVar

from kvstore.protocol.errors import StartupError
from kvstore.raft.log.wal import Wal
from kvstore.raft.membership import proofs
from kvstore.raft.membership.roster import own_identity
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.model.fsm import StateMachine
from kvstore.raft.model.members import newest_configuration
from kvstore.raft.snapshot.state_directory import StateDirectory
from kvstore.raft.wire.probe import check_not_a_copy
from kvstore.system.env import Environment, Files

M = TypeVar("M", bound=StateMachine)

CONFLICT_FILE = "CONFLICT"
"""Keeps a node from starting once a peer has contradicted its committed entries. `kvstore recover` removes it."""


def record_conflict(files: Files, data_dir: str, reason: str) -> StartupError:
    """Write `CONFLICT_FILE`, and return the error with which the node must stop."""
    with suppress(OSError):  # without the file, the next append stops the node again
        files.replace(f"{data_dir}/{CONFLICT_FILE}", reason.encode())
    return _conflict_error(data_dir, reason)


def check_no_conflict(files: Files, data_dir: str) -> None:
    """Raise `StartupError` if a conflict is recorded. Raises OSError."""
    path = f"{data_dir}/{CONFLICT_FILE}"
    if files.exists(path):
        raise _conflict_error(data_dir, files.read(path).decode(errors="replace"))


def _conflict_error(data_dir: str, reason: str) -> StartupError:
    return StartupError(
        f"{reason}. Most likely, disks were rolled back or copied, and this directory may hold the only copy of "
        f'acknowledged writes. Keep it with `cp -a {data_dir} {data_dir}.conflict`, then see "Logs conflict" in '
        "`kvstore docs operate/operations`",
        code="log_conflict",
    )


async def check_directory(
    config: RaftConfig, env: Environment, data_dir: str, open_read_only: Callable[[str], StateMachine]
) -> None:
    """Raise `StartupError` unless a node may start with this directory. Raises OSError."""
    check_no_conflict(env.files, data_dir)
    with open_checked(env.files, data_dir, open_read_only) as (wal, machine):
        members, _ = newest_configuration(wal.member_entries, machine.members if machine else b"", (0, 0), ())
    if config.listen_address:
        credential = members.credential(config.name, wal.node_id)
        proofs.check_key(env.files, f"{data_dir}/KEY", credential)
        await check_not_a_copy(env, own_identity(config, wal.node_id), members)


@contextmanager
def open_checked(files: Files, data_dir: str, open_read_only: Callable[[str], M]) -> Iterator[tuple[Wal, M | None]]:
    """Yield the log and the state, both read-only, if a node can start with them. Raises `StartupError` or OSError.

    The state is None if it has not been created yet, which is valid while the log starts at the first entry.
    """
    states = StateDirectory(files, f"{data_dir}/state")
    path = states.peek()
    machine = None
    with ExitStack() as stack:
        try:
            machine = stack.enter_context(closing(open_read_only(path)))
        except StartupError:
            if states.existing_path():
                raise
        applied_index = machine.applied_index if machine else 0
        wal = Wal.open(files, f"{data_dir}/wal", node_id="", applied_index=applied_index, read_only=True)
        wal.check_no_gap(applied_index)
        if wal.damage and machine:
            machine.inspect(path)  # the state is now the only local copy of the damaged entry
        yield wal, machine
