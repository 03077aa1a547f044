"""Writes a checkpoint and checksums its files, so that the receiver can verify its copy. Runs in a thread."""

from __future__ import annotations

from contextlib import closing

import google_crc32c

from kvstore.protocol.errors import InternalError
from kvstore.raft.model.fsm import StateMachine
from kvstore.raft.snapshot import messages as wire
from kvstore.raft.snapshot.messages import CHUNK_BYTES, FileInfo, Offer
from kvstore.system.env import Files

# The size of one read, and of the work handed to a thread at a time.
BLOCK_BYTES = 4 * CHUNK_BYTES


def take_snapshot(files: Files, machine: StateMachine, path: str, snapshot_id: str) -> Offer:
    """Write a checkpoint to `path`, and return an offer that describes it. On error, remove `path`."""
    try:
        checkpoint = machine.checkpoint(path)
        infos = []
        for name in files.list_dir(path):
            wire.check_name(name)
            if files.is_dir(f"{path}/{name}"):
                raise InternalError(f"the checkpoint in {path} contains a directory, {name}; only files can be sent")
            infos.append(describe(files, path, name))
        if not infos or len(infos) > wire.FILES_MAX:
            raise InternalError(f"the checkpoint in {path} contains {len(infos)} files; expected 1 to {wire.FILES_MAX}")
    except BaseException:
        files.remove_tree(path)
        raise
    return Offer(snapshot_id, checkpoint.index, checkpoint.term, checkpoint.members, tuple(infos))


def describe(files: Files, path: str, name: str) -> FileInfo:
    """Return a file's size and checksum. Reads may be served from the page cache."""
    with closing(files.open(f"{path}/{name}")) as file:
        size = file.size()
        offset = 0
        crc = 0
        while offset < size:
            data = file.read_at(offset, BLOCK_BYTES)
            if not data:
                break
            crc = google_crc32c.extend(crc, data)
            offset += len(data)
    return FileInfo(name, offset, crc)
