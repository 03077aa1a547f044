"""Builds a node from its three parts: the server, consensus (`raft`) and the state machine (`state`).

This is the only place where Redis is plugged into the store (`state/extension.py`).
"""

from __future__ import annotations

import math
from functools import partial

from kvstore.protocol import versions
from kvstore.raft.model.config import RaftConfig
from kvstore.raft.node import RaftNode
from kvstore.redis.node.extension import RedisExtension
from kvstore.server.node import ServerNode
from kvstore.server.options import ServerOptions
from kvstore.state.extension import Extension
from kvstore.state.machine import Machine
from kvstore.state.mvcc import Retention
from kvstore.state.storage.storage import OpenStorage, RocksStorage
from kvstore.system.env import Environment, Log

EXTENSION: Extension = RedisExtension()


def open_machine(
    open_storage: OpenStorage, path: str, retention: Retention | None = None, scrub_ms: int = 0
) -> Machine:
    return Machine(open_storage, path, EXTENSION, retention or Retention(), scrub_ms)


def open_read_only(open_storage: OpenStorage, path: str) -> Machine:
    return open_machine(lambda directory, _read_only=False: open_storage(directory, True), path)


def build_node(
    options: ServerOptions, env: Environment, log: Log, open_storage: OpenStorage | None = None
) -> ServerNode:
    """Build a node without starting it. `open_storage` defaults to RocksDB."""
    storage_factory = open_storage or partial(RocksStorage, open_files_max=env.shares.state_files)

    def open_raft(options: ServerOptions, env: Environment, data_dir: str, log: Log) -> RaftNode:
        config = RaftConfig(
            name=options.name,
            cluster_id=options.cluster_id,
            founders=options.founders,
            listen_address=options.peer_listen,
            peer_address=options.peer_advertise,
            client_address=options.client_advertise or options.client_listen,
            members=options.members,
            heartbeat_ms=options.heartbeat_ms,
            election_min_ms=options.election_min_ms,
            election_max_ms=options.election_max_ms,
            version=versions.VERSION,
            repairs_divergence=options.on_divergence == "repair",
        )
        scrub_ms = math.ceil(options.scrub_interval_s * 1000)
        machine_factory = partial(open_machine, storage_factory, retention=options.retention, scrub_ms=scrub_ms)
        return RaftNode(config, env, data_dir, machine_factory, log, partial(open_read_only, storage_factory))

    return ServerNode(options, env, log, open_raft, storage_factory)
