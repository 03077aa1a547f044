"""The connection of a service to its store."""

from __future__ import annotations

import os
from typing import Final

import kvstore

CLUSTER_FILE: Final = "data/cluster-id"


def connect_service(endpoints: str | None, *, is_command: bool = False) -> kvstore.Client:
    """Return a client that remembers its cluster, and uses no other one unless it was restored from that one.

    Otherwise an empty cluster at the same addresses would become a shop without orders. The environment variable
    `KVSTORE_CLUSTER_FILE` names another file than `CLUSTER_FILE`. With `none`, nothing is remembered. Raises what
    `kvstore.connect` raises.

    A person runs a command in any directory, so `is_command` uses the file only if it exists.
    """
    file = os.environ.get("KVSTORE_CLUSTER_FILE") or CLUSTER_FILE
    is_in_url = "cluster_file=" in (endpoints or os.environ.get("KVSTORE_URL", ""))
    if file == "none" or is_in_url or (is_command and not os.path.exists(file)):
        file = ""
    return kvstore.connect(endpoints, cluster_file=file)
