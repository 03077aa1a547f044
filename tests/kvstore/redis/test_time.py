"""Tests for Redis time and key expiry with three voters whose clocks may be skewed. The leader is `a`."""

from __future__ import annotations

from typing import Any

import pytest
from msgspec import Raw

from kvstore.protocol import codec, versions
from kvstore.protocol.model import Block, RunCommands
from kvstore.raft.clocks import Bounds, Clocks
from kvstore.redis.node.clock import RedisClock
from kvstore.redis.protocol import block_replies
from kvstore.redis.storage.database import REDIS_ROOT, decode_record
from kvstore.state.machine import DATA
from tests.kvstore.state.node import StateNode

START_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


class Cluster:
    def __init__(self, up: str = "abc", **skew_ms: int) -> None:
        self.node = StateNode()
        self.real_ms = self.log_time_ms = START_MS
        self.up = up
        self.skew_ms = skew_ms
        self.outage(0)

    def monotonic(self) -> float:
        return (self.real_ms - START_MS) / 1000

    def wall_ms(self, name: str = "a") -> int:
        return self.real_ms + self.skew_ms.get(name, 0)

    def real_time(self) -> Bounds | None:
        return self.clocks.bounds(self.monotonic(), self.wall_ms())

    def outage(self, seconds: int) -> None:
        self.real_ms += seconds * 1000
        self.node.restart()
        self.clocks = Clocks("a")
        self.clocks.voters = set("abc")
        self.clock = RedisClock(self.monotonic, self.real_time)
        self.clock.observe(self.node.machine.command_time)
        self.poll_clocks()

    def poll_clocks(self) -> None:
        round_id = self.clocks.start_round(self.monotonic(), self.wall_ms())
        for name in self.up:
            self.clocks.record_reply(name, round_id, self.wall_ms(name), self.monotonic())

    def wait(self, seconds: int) -> None:
        for _ in range(seconds):
            self.real_ms += 1000
            self.log_time_ms += 1000
            self.poll_clocks()

    def write(self, command: str) -> Any:
        """Apply a command through the log and return its result."""
        item = codec.RawBatchItem(0, 0, 0, Raw(codec.encode_request(request(command))))
        machine = self.node.machine
        payload = codec.encode_batch(self.log_time_ms, [item], versions.VERSION, self.clock.stamp())
        (result,) = machine.apply(machine.applied_index + 1, 1, DATA, payload)
        self.clock.observe(machine.command_time)
        return codec.decode_result(result)

    def read(self, command: str) -> bytes:
        """Run a read as a gateway would, falling back to the log if necessary."""
        result: Any = codec.decode_result(
            self.node.machine.reader.run_commands(request(command), 0, self.clock.now_ms())
        )
        return bytes((self.write(command) if result.answers == (block_replies.NEEDS_LOG,) else result).answers[0])

    def ttl(self, key: str) -> int:
        return int(self.read(f"TTL {key}")[1:])

    def time_s(self) -> int:
        return int(self.read("TIME").split()[2])


def request(command: str) -> RunCommands:
    return RunCommands(REDIS_ROOT, (Block(0, 3, (tuple(command.encode().split()),)),))


SKEWS = [{name: sign * HOUR_MS} for name in "ab" for sign in (1, -1)]


@pytest.mark.parametrize("skew_ms", [{}, *SKEWS], ids=str)
def test_first_read_after_outage_is_right_despite_one_skewed_clock(skew_ms: dict[str, int]) -> None:
    cluster = Cluster(**skew_ms)
    cluster.write("SET lock 1 EX 15")
    cluster.write("SET other 1 EX 100")
    cluster.outage(33)
    assert (cluster.ttl("other"), cluster.ttl("lock")) == (67, -2)
    assert abs(cluster.time_s() - cluster.real_ms // 1000) <= 1
    cluster.write(f"SET soon 1 EXAT {cluster.real_ms // 1000 + 5}")
    assert cluster.ttl("soon") == 5


@pytest.mark.parametrize("skew_ms", SKEWS, ids=str)
@pytest.mark.parametrize("outage_s", [0, 33])
def test_one_skewed_clock_out_of_two_expires_nothing_early(skew_ms: dict[str, int], outage_s: int) -> None:
    cluster = Cluster("ab")
    cluster.write("SET before 1 EX 100")
    cluster.skew_ms = skew_ms
    cluster.outage(outage_s)
    cluster.write("SET meanwhile 1 EX 20")
    cluster.write("SET short 1 EX 2")
    cluster.wait(3)
    assert (cluster.ttl("meanwhile"), cluster.ttl("short")) == (17, -2)
    assert cluster.ttl("before") >= 97 - outage_s
    cluster.write("INCR before")
    cluster.up = "abc"
    cluster.wait(1)
    assert abs(cluster.time_s() - cluster.real_ms // 1000) <= 1
    assert (cluster.ttl("meanwhile"), cluster.ttl("before"), cluster.ttl("short")) == (16, 96 - outage_s, -2)


def test_clocks_skewed_at_different_times_do_not_form_a_majority() -> None:
    cluster = Cluster(b=HOUR_MS)
    cluster.write("SET lock 1 EX 15")
    cluster.skew_ms = {"a": HOUR_MS}
    assert cluster.ttl("lock") == 15
    cluster.up = "ac"
    cluster.wait(4)
    assert cluster.ttl("lock") == 11


def test_keys_still_expire_after_all_clocks_have_gone_back() -> None:
    cluster = Cluster(a=HOUR_MS, b=HOUR_MS, c=HOUR_MS)
    cluster.write("SET lock 1 EX 5")
    ahead_s = cluster.time_s()
    cluster.skew_ms = {}
    cluster.wait(6)
    assert (cluster.ttl("lock"), cluster.time_s()) == (-2, ahead_s + 5)


def test_keys_expire_on_time_if_log_time_is_ahead() -> None:
    cluster = Cluster()
    cluster.log_time_ms += 8 * HOUR_MS
    cluster.write("SET key 1 EX 100")
    cluster.wait(10)
    assert (cluster.ttl("key"), cluster.time_s()) == (90, cluster.real_ms // 1000)


def test_commands_wait_until_a_majority_has_reported_its_clocks() -> None:
    cluster = Cluster()
    cluster.write("SET lock 1 EX 15")
    cluster.up = "a"
    cluster.outage(33)
    assert cluster.clock.now_ms() is None
    assert cluster.write("GET lock").code == "overloaded"


def test_keys_set_before_the_first_clock_stamp_keep_their_ttl() -> None:
    cluster = Cluster("a")
    cluster.outage(3600)
    cluster.write("SET old 1 EX 100")
    cluster.up = "abc"
    cluster.wait(10)
    assert (cluster.ttl("old"), cluster.time_s()) == (90, cluster.real_ms // 1000)
    # A script that fetches the record must not see it as expired.
    record = cluster.read("_RECORDS old").split(b"\r\n")[3]
    assert decode_record(record).deadline_ms == cluster.real_ms + 90_000
    cluster.write("_EXPIRE")
    cluster.outage(33)
    assert cluster.ttl("old") == 57
    cluster.wait(57)
    assert cluster.write("_EXPIRE").answers == (b":1\r\n",)


def test_reads_ignore_a_clock_jump_until_it_is_logged() -> None:
    """A follower may reach different clocks than the leader, and a script would base its TTLs on them."""
    cluster = Cluster(up="ab", b=HOUR_MS, c=HOUR_MS)
    cluster.write("SET k 1")
    assert cluster.clock.now_ms() is not None
    cluster.up = "abc"
    cluster.wait(1)
    assert cluster.clock.now_ms() is None
    cluster.write("SET k 2")
    assert abs((cluster.clock.now_ms() or 0) - cluster.wall_ms("b")) < 1000
