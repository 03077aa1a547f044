"""Writes a checkpoint to disk, and describes its files. With this, the receiver can prove that it has the same files.

Everything here runs in a thread, and reads files one block at a time.
"""

from __future__ import annotations

from contextlib import closing

import google_crc32c

from kvstore.protocol.errors import InternalError
from kvstore.raft.model.fsm import StateMachine
from kvstore.raft.snapshot import messages as wire
from kvstore.raft.snapshot.messages import CHUNK_BYTES, FileInfo, Offer
from kvstore.system.env import Files

# The size of one read, and of the work for one hop to a thread: four chunks.
BLOCK_BYTES = 4 * CHUNK_BYTES


def take(files: Files, machine: StateMachine, path: str, snapshot_id: str) -> Offer:
    """Write a checkpoint into `path` and return its description. Reads every file once. If it raises, nothing stays."""
    try:
        checkpoint = machine.checkpoint(path)
        infos = []
        for name in files.list_dir(path):
            wire.check_name(name)
            if files.is_dir(f"{path}/{name}"):
                raise InternalError(f"the checkpoint in {path} holds a directory, {name}; only files can be sent")
            infos.append(describe(files, path, name))
        if not infos or len(infos) > wire.FILES_MAX:
            raise InternalError(f"the checkpoint in {path} holds {len(infos)} files; 1 to {wire.FILES_MAX} can be sent")
    except BaseException:
        files.remove_tree(path)
        raise
    return Offer(snapshot_id, checkpoint.index, checkpoint.term, checkpoint.members, tuple(infos))


def describe(files: Files, path: str, name: str) -> FileInfo:
    """Return a file's size and checksum, as the disk or its cache has it now."""
    with closing(files.open(f"{path}/{name}")) as file:
        size, at, crc = file.size(), 0, 0
        while at < size:
            data = file.read_at(at, BLOCK_BYTES)
            if not data:
                break
            crc = google_crc32c.extend(crc, data)
            at += len(data)
    return FileInfo(name, at, crc)
