"""The membership of a `kvstore dev` cluster, and `kvstore join --dev`.

Node nK keeps its data in `DATA/nK`. The supervisor learns the members from the nodes' `MEMBERS` files, which works
while the cluster is stopped and needs no access key. The directory of a removed node stays, and reserves its name.

`kvstore join --dev` creates the file `DATA/nK.joining`. The supervisor then runs that node, also after a restart, and
deletes the file once the node is a voter or has failed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from kvstore.cli.shared.dev_cluster import read_dev_cluster
from kvstore.client.admin.members import newest_status, probe_commit
from kvstore.client.client import Client
from kvstore.protocol.errors import OutcomeUnknown, Refused, StartupError
from kvstore.protocol.model import Member
from kvstore.raft.membership.saved import SavedMembers
from kvstore.raft.model.fsm import Checkpoint
from kvstore.raft.model.members import Configuration
from kvstore.server.identity import read_meta_if_exists
from kvstore.system.env import SystemFiles
from kvstore.system.files.private import private_opener

NODES_MAX: Final = 9  # a tenth peer port would be the first client port
_JOINING: Final = ".joining"
_NAME: Final = re.compile(r"n([1-9][0-9]*)")
_POLL_INTERVAL_S: Final = 0.1


def port_offset(name: str) -> int:
    """Return the offset of a node's ports from those of n1. For example, n10 uses the ports of n1."""
    return (int(name[1:]) - 1) % NODES_MAX


def node_names(directory: Path, suffix: str = "") -> list[str]:
    """Return the names of the nodes that have an entry with this suffix in `directory`, oldest first."""
    names = (path.name.removesuffix(suffix) for path in directory.glob(f"n*{suffix}"))
    return sorted(filter(_NAME.fullmatch, names), key=lambda name: int(name[1:]))


def joining_names(directory: Path) -> list[str]:
    return node_names(directory, _JOINING)


def join_request(directory: Path, name: str) -> Path:
    return directory / f"{name}{_JOINING}"


def cluster_id_of(node_dir: Path) -> str:
    """Return the id of a node's cluster, or "" if it has none yet."""
    with contextlib.suppress(StartupError):  # the node itself reports a damaged directory
        meta = read_meta_if_exists(SystemFiles(), str(node_dir))
        if meta is not None and meta.is_bootstrapped:
            return meta.cluster_id
    return ""


class Membership:
    """The newest configuration that any node has saved. `members` is empty until one has."""

    def __init__(self) -> None:
        self._applied = Checkpoint(0, 0, b"")
        self.members: dict[str, Member] = {}
        self.cluster_id = ""

    def refresh(self, node_dirs: Iterable[Path]) -> None:
        for node_dir in node_dirs:
            with contextlib.suppress(OSError):  # the node itself reports an unreadable directory
                applied = SavedMembers(SystemFiles(), str(node_dir)).applied
                if applied.members and applied.index > self._applied.index:
                    self._applied = applied
                    configuration = Configuration.decode(applied.members)
                    self.members = {member.name: member for member in configuration.members}
                    self.cluster_id = configuration.cluster_id


async def join_supervised(client: Client, directory: Path, timeout_s: float) -> tuple[str, tuple[Member, ...]]:
    """Have the supervisor add a node, and return its name and the members once it is a voter. Raises `KvError`."""
    read_dev_cluster(directory).check_can_change_members()
    await probe_commit(client)  # without a quorum, fail before anything is created
    name = _request_join(directory)
    try:
        async with asyncio.timeout(timeout_s):
            while join_request(directory, name).exists():
                read_dev_cluster(directory)
                await asyncio.sleep(_POLL_INTERVAL_S)
        cluster = read_dev_cluster(directory)
    except Refused:
        raise OutcomeUnknown(f"`kvstore dev` has stopped. Start it again to finish adding {name}") from None
    except (TimeoutError, asyncio.CancelledError):  # Ctrl-C stops only this command
        raise OutcomeUnknown(f"{name} is still joining: see the output of `kvstore dev`") from None
    members = (await newest_status(client)).members
    if error := cluster.join_errors.get(name):
        is_member = any(member.name == name for member in members)
        remove = f"Run `kvstore leave {name} --dev {shlex.quote(str(directory))}`, and then try" if is_member else "Try"
        raise StartupError(f"{name} did not join: {error}. {remove} again; the next attempt uses other ports")
    return name, members


def _request_join(directory: Path) -> str:
    """Create the request for a node with an unused name and free ports, and return its name. Raises `Refused`."""
    current = {node.name for node in read_dev_cluster(directory).nodes if _NAME.fullmatch(node.name)}
    current.update(joining_names(directory))
    newest = max(int(name[1:]) for name in (*current, *node_names(directory)))
    used_offsets = set(map(port_offset, current))
    for number in range(newest + 1, newest + 1 + NODES_MAX):
        name = f"n{number}"
        if port_offset(name) not in used_offsets:
            with contextlib.suppress(FileExistsError):  # a concurrent join has taken this name
                os.mkdir(directory / name, 0o700)
                open(join_request(directory, name), "x", opener=private_opener).close()
                return name
    raise Refused(
        f"`kvstore dev` has ports for {NODES_MAX} nodes: remove one with `kvstore leave` first; nothing was changed"
    )
