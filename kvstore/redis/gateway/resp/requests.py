"""An incremental parser for client commands.

A command is either an array of bulk strings or an inline command typed at a terminal, such as `GET greeting`.

An oversized command is read to its end and discarded, so the client receives an error but can keep its connection.
"""

from __future__ import annotations

from kvstore.protocol.model import BLOCK_ARGUMENTS_MAX, BLOCK_BYTES_MAX, REQUEST_BYTES_MAX
from kvstore.redis.internal.uploads import TOO_LARGE, too_long
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import integer

# Larger than any storable value, because a script may split up an argument.
ARGUMENT_BYTES_MAX = 4 * REQUEST_BYTES_MAX
# Larger lengths are protocol errors. The bulk limit matches Redis.
_BULK_BYTES_MAX, _MULTIBULK_MAX = 512 * 1024 * 1024, 100_000_000
_LINE_BYTES_MAX = 64 * 1024  # as in Redis
# One call to `feed` parses at most this many array headers, which takes tens of milliseconds and usually covers a whole
# socket read. An inline command counts as several headers, and as more if it contains quotes.
_HEADS_AT_ONCE_MAX, _HEADS_PER_LINE = 16_384, 2
_SIZES = {b"%d" % size: size for size in range(1024)}  # a lookup is faster than parsing common lengths
_ARRAY, _STRING = b"*$"
# A web page can make a local browser send an HTTP request with commands in its body. Such a request contains a line
# that starts with one of these words.
_OF_BROWSERS = frozenset({b"POST", b"HOST:"})

# Python's memory overhead per argument or command.
OVERHEAD_BYTES = 48

Command = list[bytes]


def size_of(args: Command) -> int:
    """Return the memory used by a command, in bytes."""
    return sum(map(len, args)) + OVERHEAD_BYTES * (len(args) + 1)


class Oversized(list[bytes]):
    """A placeholder for a command that was discarded as too large. `text` is the error message."""

    def __init__(self, text: str) -> None:
        super().__init__([b""])
        self.text = text


class NotRedis(Exception):
    """The input is not a valid Redis command."""


class Requests:
    """The command parser for one connection.

    `error` is set on invalid input; the caller must then send it to the client and close the connection. `has_more` is
    true if `feed` stopped early and must be called again.
    """

    __slots__ = (
        "_args",
        "_args_bytes",
        "_remaining_args",
        "_missing_bytes",
        "_parts",
        "_parts_bytes",
        "_bytes_to_skip",
        "error",
        "has_more",
        "oversized",
    )

    def __init__(self) -> None:
        self.error = ""
        self.has_more = False
        self._args: Command = []  # arguments of the incomplete command
        self._left = 0
        self._parts: list[bytes] = []  # fragments of an incomplete line or argument
        self._missing_bytes = 0  # minimum input needed before parsing can resume
        self._args_bytes = self._parts_bytes = 0
        self.oversized = ""
        """The error message for the incomplete command, if it is too large."""
        self._skipped_bytes = 0  # remainder of a discarded argument

    @property
    def held_bytes(self) -> int:
        """The memory used by the incomplete command."""
        return self._args_bytes + self._parts_bytes + OVERHEAD_BYTES * (len(self._args) + len(self._parts))

    def refuse(self, why: str) -> None:
        """Record a protocol error, discard buffered input and ignore any further data."""
        self.error = f"ERR Protocol error: {why}"
        self._args, self._parts, self.has_more = [], [], False
        self._args_bytes = self._parts_bytes = 0

    def feed(self, data: bytes) -> list[Command]:
        """Consume `data` and return the completed commands. The work per call is bounded (see `has_more`)."""
        found: list[Command] = []
        if self.error:
            return found
        if self._skipped_bytes:
            data, self._skipped_bytes = data[self._skipped_bytes :], max(0, self._skipped_bytes - len(data))
            if self._skipped_bytes:
                return found
            if not self._left:
                found.append(self._end_oversized())
        new_bytes = len(data)
        if self._parts:
            self._parts.append(data)
            self._parts_bytes += new_bytes
            self._missing_bytes -= new_bytes
            if self._missing_bytes > 0:
                return found
            data = b"".join(self._parts)
            self._parts = []
        try:
            counted = len(self._args)
            self._cut(data, found)
            if found:
                counted = self._args_bytes = 0
            self._args_bytes += sum(map(len, self._args[counted:]))
            self._parts_bytes = len(self._parts[0]) if self._parts else 0
            if self._args_bytes > BLOCK_BYTES_MAX or len(self._args) > BLOCK_ARGUMENTS_MAX or self.oversized:
                self.oversized, self._args, self._args_bytes = self.oversized or TOO_LARGE, [], 0
        except NotRedis as wrong:
            self.refuse(str(wrong))
        return found

    def _end_oversized(self) -> Oversized:
        text, self.oversized = self.oversized, ""
        return Oversized(text)

    def _cut(self, data: bytes, found: list[Command]) -> None:
        """Append complete commands to `commands` and buffer the remainder. Raises `ProtocolError`."""
        args, left = self._args, self._left
        at, size_bytes, heads, self.has_more = 0, len(data), 0, False
        while at < size_bytes:
            end = data.find(b"\n", at)
            if end < 0:
                if size_bytes - at > _LINE_BYTES_MAX:
                    raise NotRedis("too big inline request")
                self._missing_bytes = 1
                break
            if left:
                if data[at] != _STRING:
                    raise NotRedis(f"expected '$', got '{chr(data[at])}'")
                number = data[at + 1 : end - 1]
                stop = end + 1 + (_SIZES.get(number) or self._size(number))
                if stop + 2 > size_bytes:
                    if self.oversized:
                        self._skipped_bytes, at, left = stop + 2 - size_bytes, size_bytes, left - 1
                    else:
                        self._missing_bytes = stop + 2 - size_bytes
                    break
                args.append(data[end + 1 : stop])
                at = stop + 2
                left -= 1
                if not left:
                    found.append(self._end_oversized() if self.oversized else args)
                    args = []
            elif heads >= _HEADS_AT_ONCE_MAX:
                self._missing_bytes, self.has_more = 0, True
                break
            elif data[at] == _ARRAY:
                heads += 1
                left = max(0, _number(data[at + 1 : end - 1], _MULTIBULK_MAX, "multibulk"))
                at = end + 1
            else:
                line = data[at:end].strip()
                has_quotes = b'"' in line or b"'" in line
                heads += _HEADS_PER_LINE + has_quotes * len(line) // 2
                words = _words(line) if has_quotes else line.split()
                if words and words[0].upper() in _OF_BROWSERS:
                    raise NotRedis("unexpected HTTP request, possibly from a browser")
                if words:
                    found.append(words)
                at = end + 1
        self._args, self._left = args, left
        if at < size_bytes:
            self._parts = [data[at:]]

    def _size(self, text: bytes) -> int:
        """Parse an argument's length, and flag the command if it is oversized. Raises `ProtocolError`."""
        size_bytes = _number(text, _BULK_BYTES_MAX, "bulk")
        if size_bytes > ARGUMENT_BYTES_MAX:
            self.oversized = self.oversized or too_long(size_bytes)
        return size_bytes


def _number(text: bytes, most: int, kind: str) -> int:
    """Parse the length of a bulk string or array. Raises `ProtocolError`."""
    try:
        number = integer(text)
    except CommandError:
        number = most + 1
    if number > most or (number < 0 and kind == "bulk"):
        raise NotRedis(f"invalid {kind} length")
    return number


def _words(line: bytes) -> Command:
    """Split an inline command into arguments, following Redis's rules for quotes and escapes."""
    words: Command = []
    at = 0
    while at < len(line):
        if line[at : at + 1].isspace():
            at += 1
            continue
        word = bytearray()
        quote = b""
        while at < len(line):
            byte = line[at : at + 1]
            at += 1
            if quote:
                if byte == b"\\" and at < len(line) and (quote == b'"' or line[at : at + 1] == b"'"):
                    escaped, at = _escaped(line, at) if quote == b'"' else (b"'", at + 1)
                    word += escaped
                elif byte == quote:
                    if at < len(line) and not line[at : at + 1].isspace():
                        raise NotRedis("unbalanced quotes in request")
                    quote = b""
                    break
                else:
                    word += byte
            elif byte in (b'"', b"'"):
                quote = byte
            elif byte.isspace():
                break
            else:
                word += byte
        if quote:
            raise NotRedis("unbalanced quotes in request")
        words.append(bytes(word))
    return words


_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def _escaped(line: bytes, at: int) -> tuple[bytes, int]:
    """Decode the escape sequence that follows a backslash. Return the byte and the next offset."""
    if line[at : at + 1] == b"x":
        try:
            return bytes([int(line[at + 1 : at + 3], 16)]), at + 3
        except ValueError:
            return b"x", at + 1
    return _ESCAPES.get(line[at : at + 1], line[at : at + 1]), at + 1
