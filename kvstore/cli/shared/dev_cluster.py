"""`DATA/cluster.json`, in which a running `kvstore dev` describes its cluster to `--dev` and to other programs."""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from kvstore.protocol.errors import Refused
from kvstore.system.env import SystemFiles

CLUSTER_FILE: Final = "cluster.json"
LOCK_FILE: Final = "dev.lock"


class DevNode(Struct, frozen=True):
    """A member or a joining node. `pid` is None while it is stopped, and `starts` is 0 if it is run by hand."""

    name: str
    pid: int | None
    peer_address: str
    client_address: str
    data_dir: str
    starts: int


class DevCluster(Struct, frozen=True):
    """The contents of the file.

    - `url`: the endpoints, with the path of the admin key if there is one.
    - `is_fixed`: whether nodes must not join or leave, as in the store of `make shop`.
    - `join_errors`: for the last node that failed to join, its name and the reason.
    """

    cluster_id: str
    endpoints: str
    url: str
    supervisor_pid: int
    nodes: tuple[DevNode, ...]
    is_fixed: bool
    join_errors: dict[str, str]

    def check_can_change_members(self) -> None:
        if self.is_fixed:
            raise Refused(
                "this is the store of a shop, which runs on exactly one node; nothing was changed. To move it to "
                "three machines, see `kvstore docs operate/deploy-systemd`",
                code="members_fixed",
            )


def read_dev_cluster(directory: Path) -> DevCluster:
    """Return the cluster that is running in `directory`. Raises OSError, or `Refused` (`dev_not_running`)."""
    try:
        content = (directory / CLUSTER_FILE).read_bytes()
    except FileNotFoundError:
        content = b""
    if not content or not is_locked(directory / LOCK_FILE):  # a supervisor that was killed leaves its file behind
        raise Refused(
            f"no local cluster is running in {directory}: check the path, or start one and wait until it is ready",
            code="dev_not_running",
        )
    try:
        return msgspec.json.decode(content, type=DevCluster)
    except msgspec.DecodeError:
        raise Refused(
            f"another version of `kvstore dev` is running in {directory}: restart it", code="dev_not_running"
        ) from None


def is_locked(path: Path) -> bool:
    release = SystemFiles().lock(str(path))
    if release is not None:
        release()
    return release is None
