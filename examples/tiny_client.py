"""A minimal client to port to other languages, using only `msgpack` and a socket. See docs/store/protocol.md."""

import socket
import sys
import time
from typing import Any

import msgpack

HELLO, WRITE, READ, WELCOME, ANSWER, FAILURE = 12, 2, 3, 1, 2, 3  # frame tags
PUT, RANGE, ADD, TXN, OPEN_SESSION, ERROR_RESULT = 1, 3, 4, 5, 16, 127  # request tags, and the error result's tag
RETRYABLE = {"not_leader", "no_leader", "unavailable", "overloaded", "shutting_down", "storage_failed", "timeout"}
RETRYABLE |= {"closed", "upgrade_pending", "session_full", "outcome_unknown"}
INCONCLUSIVE = {"session_expired", "stale_sequence", "unauthenticated", "access_denied", "quota_exceeded"}


class Error(Exception):
    """Raised with (code, message). A failed write may have taken effect only if the code is "outcome_unknown"."""


class Client:
    """Retries each request for up to `timeout_s`. Writes take effect at most once. Not thread-safe."""

    def __init__(self, endpoints: str, name: str = "", secret: str = "") -> None:
        self.addresses, self.key, self.timeout_s = endpoints.split(","), [name, secret] if name else [], 10.0
        self.socket: Any = None
        self.cluster_id, self.session, self.seq = "", 0, 0

    def get(self, key: bytes) -> bytes | None:
        records = self.call([READ, 1, 0, 0, [RANGE, key]])[2]
        return records[0][1] if records else None

    def put(self, key: bytes, value: bytes) -> int:
        return int(self.write([PUT, key, value])[1])  # the revision

    def txn(self, compare: list[Any], success: list[Any]) -> bool:
        return bool(self.write([TXN, compare, success, []])[2])  # whether the conditions held

    def write(self, request: list[Any], may_reopen: bool = True) -> Any:
        self.session = self.session or self.call([WRITE, 1, 0, 0, 0, [OPEN_SESSION]])[1]
        self.seq += 1  # retries reuse this number, so the store applies the write only once
        try:
            return self.call([WRITE, 1, self.session, self.seq, self.seq, request], is_write=True)
        except Error as error:
            if error.args[0] != "session_expired" or not may_reopen:
                raise
        self.session = self.seq = 0  # the session expired while idle, and the write was not applied
        return self.write(request, may_reopen=False)

    def call(self, frame: list[Any], is_write: bool = False) -> Any:
        deadline, is_unknown = time.monotonic() + self.timeout_s, False
        while True:
            is_sent = False
            try:
                if is_sent := bool(self.socket) or (response := self.connect())[0] == WELCOME:
                    response = self.exchange(frame)
            except OSError as error:
                response = [FAILURE, 0, "closed", str(error), ""]  # id 0 means that the connection was lost
            except BaseException:  # such as Ctrl-C; the next request must not read this one's response
                self.close()
                raise
            if response[0] == ANSWER and response[2][0] != ERROR_RESULT:
                return response[2]
            code, message, leader = (*response[2][1:3], "") if response[0] == ANSWER else response[2:5]
            if response[0] == ANSWER and code not in RETRYABLE | INCONCLUSIVE:
                raise Error(code, message)
            is_unknown |= is_write and (code == "outcome_unknown" or (is_sent and response[1] == 0))
            self.close()
            if code not in RETRYABLE or time.monotonic() > deadline:
                raise Error("outcome_unknown" if is_unknown else code, message)
            first = leader or self.addresses[1 % len(self.addresses)]
            self.addresses = list(dict.fromkeys([first, *self.addresses[1:], self.addresses[0]]))
            time.sleep(0.05)

    def connect(self) -> Any:
        host, _, port = self.addresses[0].rpartition(":")
        self.socket = socket.create_connection((host.strip("[]"), int(port)), timeout=2.0)
        response = self.exchange([HELLO, 1, 2, self.cluster_id, *self.key])
        self.cluster_id = response[3] if response[0] == WELCOME else self.cluster_id  # sessions belong to one cluster
        return response

    def exchange(self, frame: list[Any]) -> Any:
        self.socket.sendall(len(body := msgpack.packb(frame)).to_bytes(4, "big") + body)
        with self.socket.makefile("rb") as stream:  # only one response is in flight, so buffering is safe
            size = int.from_bytes(head := stream.read(4), "big")
            if len(head) < 4 or len(body := stream.read(size)) < size:
                raise ConnectionError("the node closed the connection")
        return msgpack.unpackb(body)

    def close(self) -> None:
        if self.socket:
            self.socket.close()
        self.socket = None


if __name__ == "__main__":  # python examples/tiny_client.py 127.0.0.1:7421,127.0.0.1:7422 [KEY_NAME SECRET]
    kv = Client(*sys.argv[1:4])
    kv.put(b"my/cups", b"3")
    kv.txn([], [[ADD, b"my/cups", -1, 0], [PUT, b"my/order/1", b"a cup"]])  # both or neither; never below 0
    print(kv.get(b"my/cups"))
