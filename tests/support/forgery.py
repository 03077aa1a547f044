"""Tampering with a `kvstore backup --follow` directory, as an attacker without the secret could."""

from __future__ import annotations

import base64
import hashlib
import json
import zlib
from collections.abc import Sequence
from pathlib import Path

from msgspec import msgpack

from kvstore.backup.changes import Step, TimedCommit
from kvstore.protocol.model import Commit, Record


def split_frames(segment: bytes) -> list[bytes]:
    frames = []
    while segment:
        end = 36 + int.from_bytes(segment[:4], "big")
        frames.append(segment[:end])
        segment = segment[end:]
    return frames


class Forger:
    """Rewrites a backup's segment and manifest with valid hashes. The directory must contain exactly one segment."""

    def __init__(self, path: Path) -> None:
        self._path, (self._segment,) = path, path.glob("*.log")
        first_line, body = (path / "MANIFEST").read_bytes().splitlines()
        self.signatures = first_line[64:]
        self.manifest = json.loads(body)
        self.chain = self.manifest["chains"][-1]
        self.steps = [frame[36:] for frame in split_frames(self._segment.read_bytes()[: self.chain["size_bytes"]])]

    def step(self, revision: int) -> bytes:
        """Return a plaintext step that writes the record `admin` at a revision."""
        time_ms = self.chain["time_ms"]
        commit = Commit(revision, time_ms, (Record(b"admin", b"Mallory", revision, revision, 1),), ())
        step = Step(revision, time_ms, time_ms, time_ms, 0, (TimedCommit(time_ms, time_ms, commit),), (), None)
        return zlib.compress(msgpack.encode(step))

    def write_steps(self, steps: Sequence[bytes]) -> None:
        link = frames = b""
        name = self._segment.name.encode() if self.chain.get("salt") else b""
        for body in steps:
            link = hashlib.sha256(link + name + body).digest()
            frames += len(body).to_bytes(4, "big") + link + body
        self._segment.write_bytes(frames)
        self.chain.update(size_bytes=len(frames), link=base64.b64encode(link).decode())

    def write_manifest(self) -> None:
        body = json.dumps(self.manifest).encode() + b"\n"
        (self._path / "MANIFEST").write_bytes(
            hashlib.sha256(body).hexdigest().encode() + self.signatures + b"\n" + body
        )

    def append_admin(self) -> None:
        self.chain["revision"] += 1
        self.write_steps([*self.steps, self.step(self.chain["revision"])])
        self.write_manifest()
