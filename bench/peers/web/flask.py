"""Starts the user service of `users.py` under gunicorn, and its Redis with default settings.

gunicorn has two kinds of worker. `sync` answers one request at a time and then closes the connection. `gthread` keeps
connections open and uses threads. Either may be faster, depending on the machine. So both are measured, and ours is
compared with the faster one.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from redis import Redis

from bench.common import machine
from bench.common.processes import require
from bench.peers.web import users
from bench.web.people import People
from bench.web.websystem import PROCESSES, Workload, wait_ready
from tests.support.rig.cluster import free_ports
from tests.support.rig.process import Process, python, wait_until

WORKER_CLASSES = ("sync", "gthread")
# Threads of one process: the fastest of 2, 4, 8 and 16. More threads only wait for Python's global lock.
_THREADS = 4


def system_name(worker_class: str) -> str:
    return f"Flask + Redis (1 node; {worker_class})"


class Flask:
    workload = Workload.USERS

    def __init__(self, worker_class: str) -> None:
        self.name = system_name(worker_class)
        self.url = ""
        self._worker_class = worker_class
        self._program = require("redis", "redis-server")
        self._redis: Process | None = None
        self._service: Process | None = None

    def start(self, scratch: Path, people: People) -> None:
        socket = scratch / "redis.sock"
        command = [self._program, "--port", "0", "--unixsocket", str(socket), "--dir", str(scratch)]
        self._redis = Process(scratch / "redis.log", command).start()
        wait_until("Redis to listen", socket.exists, [self._redis])
        with Redis(unix_socket_path=str(socket)) as redis:
            _fill(redis, people)
        (port,) = free_ports(1)
        self.url = f"http://127.0.0.1:{port}"
        command = python("gunicorn", f"{users.__name__}:create_app()", "--bind", f"127.0.0.1:{port}")
        command += ["--workers", str(PROCESSES), "--worker-class", self._worker_class, "--preload"]
        if self._worker_class == "gthread":
            command += ["--threads", str(_THREADS)]
        self._service = Process(scratch / "gunicorn.log", command, environment={users.SOCKET: str(socket)}).start()
        wait_ready(self._service, self.url, "Booting worker with pid")

    def cpu_seconds(self) -> Mapping[str, float]:
        assert self._service is not None
        assert self._redis is not None
        return {"database": machine.cpu_seconds([self._redis.pid]), "services": machine.tree_seconds(self._service.pid)}

    def taken(self) -> int:
        return 0

    def check(self) -> None:
        assert self._service is not None
        assert self._redis is not None
        self._service.check()
        self._redis.check()

    def stop(self) -> None:
        for server in (self._service, self._redis):
            if server is not None:
                server.stop()
        self._service = self._redis = None


def _fill(redis: Redis, people: People) -> None:
    pipeline = redis.pipeline(transaction=False)
    pipeline.hset(users.SIGNING_KEYS, people.ring.current.kid, people.ring.current.public)
    for customer in people.customers:
        user = customer.user
        pipeline.hset(
            f"user:{user.id}",
            mapping={
                "email": user.email,
                "name": user.name,
                "age": user.age,
                "role": user.role.value,
                "password_hash": user.password_hash,
                "created_ms": user.created_ms,
                "version": 1,
            },
        )
    pipeline.execute()
