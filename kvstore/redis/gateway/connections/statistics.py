"""Usage statistics per access key, as reported by INFO."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Container, Iterable, Sequence

from kvstore.redis.gateway.resp.replies import split
from kvstore.redis.gateway.resp.requests import Command

# Scripts can invent any number of error codes. Redis has the same limit.
_CODES_MAX = 128
_match_error_code = re.compile(rb"-([A-Za-z0-9_]{1,32})[ \r]").match
# Errors that mean that the command was rejected without running.
_REJECTION_PREFIXES = (b"-NOAUTH", b"-NOPERM", b"-OOM", b"-LOADING", b"-ERR not run", b"-ERR wrong number of arguments")


class CommandStats:
    """Counters for one command. `executed` includes `failed` calls but not `rejected` ones."""

    __slots__ = ("executed", "failed", "rejected", "time_s")

    def __init__(self) -> None:
        self.executed = self.failed = self.rejected = 0
        self.time_s = 0.0


class Statistics:
    """Counters for one access key. `calls` is keyed by uppercase command name, and `errors` by error code."""

    __slots__ = ("_command_names", "calls", "errors", "login_count", "received_bytes", "sent_bytes")

    def __init__(self, command_names: Container[bytes]) -> None:
        """Track only `command_names`, because clients can send any number of unknown names."""
        self._command_names = command_names
        self.reset()

    def reset(self) -> None:
        self.calls: dict[bytes, CommandStats] = {}
        self.errors: Counter[bytes] = Counter()
        self.login_count = self.received_bytes = self.sent_bytes = 0

    def count(self, commands: Sequence[Command], replies: bytes, time_s: float) -> None:
        """Record a batch of commands, dividing `time_s` evenly among them."""
        by_name = self.calls
        for args in commands:
            calls = by_name.get(args[0]) or self._stats_for(args[0])
            calls.executed += 1
            calls.time_s += time_s / len(commands)
        if len(commands) > 1:
            self.count_errors(commands, replies)
        elif replies[:1] == b"-" and commands:
            self._count_error(commands[0][0], replies)

    def count_errors(self, commands: Sequence[Command], replies: bytes) -> None:
        """Record the errors in `replies` for commands that have already been counted."""
        if replies[:1] == b"-" or b"\r\n-" in replies:
            for args, reply in zip(commands, split(replies), strict=False):
                self._count_error(args[0], reply)

    def add(self, others: Iterable[Statistics]) -> None:
        for other in others:
            self.login_count += other.login_count
            self.received_bytes += other.received_bytes
            self.sent_bytes += other.sent_bytes
            self.errors.update(other.errors)
            for name, other_calls in other.calls.items():
                calls = self._stats_for(name)
                calls.executed += other_calls.executed
                calls.failed += other_calls.failed
                calls.rejected += other_calls.rejected
                calls.time_s += other_calls.time_s

    def _stats_for(self, name: bytes) -> CommandStats:
        name = name.upper()
        calls = self.calls.get(name)
        if calls is None:
            calls = CommandStats()
            if name in self._command_names:
                self.calls[name] = calls
        return calls

    def _count_error(self, name: bytes, reply: bytes) -> None:
        if reply[:1] != b"-":
            return
        match = _match_error_code(reply)
        is_tracked = match is not None and (match[1] in self.errors or len(self.errors) < _CODES_MAX)
        self.errors[match[1] if match and is_tracked else b"ERR"] += 1
        calls = self._stats_for(name)
        if reply.startswith(_REJECTION_PREFIXES):
            calls.executed = max(0, calls.executed - 1)  # CONFIG RESETSTAT may have run since it was queued
            calls.rejected += 1
        else:
            calls.failed += 1
