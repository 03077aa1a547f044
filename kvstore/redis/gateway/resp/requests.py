"""An incremental parser for client commands.

A command is either an array of bulk strings or an inline command typed at a terminal, such as `GET greeting`.

An oversized command is read to its end and discarded, so the client receives an error but can keep its connection.
"""

from __future__ import annotations

from kvstore.protocol.model import BLOCK_ARGUMENTS_MAX, BLOCK_BYTES_MAX, REQUEST_BYTES_MAX
from kvstore.redis.internal.uploads import TOO_LARGE, argument_too_long
from kvstore.redis.protocol.errors import CommandError
from kvstore.redis.protocol.numbers import parse_int

# Larger than any storable value, because a script may split up an argument.
ARGUMENT_BYTES_MAX = 4 * REQUEST_BYTES_MAX
# Larger lengths are protocol errors. The bulk limit matches Redis.
_BULK_BYTES_MAX = 512 * 1024 * 1024
_MULTIBULK_MAX = 100_000_000
_LINE_BYTES_MAX = 64 * 1024  # as in Redis
# One call to `feed` parses at most this many array headers, which takes tens of milliseconds and usually covers a whole
# socket read. An inline command counts as `_INLINE_COST` headers, or more if it contains quotes.
_HEADERS_PER_FEED_MAX = 16_384
_INLINE_COST = 2
_COMMON_LENGTHS = {b"%d" % size: size for size in range(1024)}  # a lookup is faster than parsing common lengths
_ARRAY, _STRING = b"*$"
# A web page can make a local browser send an HTTP request with commands in its body. Such a request contains a line
# that starts with one of these words.
_HTTP_MARKERS = frozenset({b"POST", b"HOST:"})

# Python's memory overhead per argument or command.
OVERHEAD_BYTES = 48

Command = list[bytes]


def size_of(args: Command) -> int:
    """Return the memory used by a command, in bytes."""
    return sum(map(len, args)) + OVERHEAD_BYTES * (len(args) + 1)


class OversizedCommand(list[bytes]):
    """A placeholder for a command that was discarded as too large. `text` is the error message."""

    def __init__(self, text: str) -> None:
        super().__init__([b""])
        self.text = text


class ProtocolError(Exception):
    """The input is not a valid Redis command."""


class RequestParser:
    """The command parser for one connection.

    `error` is set on invalid input; the caller must then send it to the client and close the connection. `has_more` is
    true if `feed` stopped early and must be called again.
    """

    __slots__ = (
        "_args",
        "_args_bytes",
        "_bytes_to_skip",
        "_missing_bytes",
        "_parts",
        "_parts_bytes",
        "_remaining_args",
        "error",
        "has_more",
        "size_error",
    )

    def __init__(self) -> None:
        self.error = ""
        self.has_more = False
        self._args: Command = []  # arguments of the incomplete command
        self._remaining_args = 0
        self._parts: list[bytes] = []  # fragments of an incomplete line or argument
        self._missing_bytes = 0  # minimum input needed before parsing can resume
        self._args_bytes = self._parts_bytes = 0
        self.size_error = ""
        """The error message for the incomplete command, if it is too large."""
        self._bytes_to_skip = 0  # remainder of a discarded argument

    @property
    def held_bytes(self) -> int:
        """The memory used by the incomplete command."""
        return self._args_bytes + self._parts_bytes + OVERHEAD_BYTES * (len(self._args) + len(self._parts))

    def reject(self, reason: str) -> None:
        """Record a protocol error, discard buffered input and ignore any further data."""
        self.error = f"ERR Protocol error: {reason}"
        self._args = []
        self._parts = []
        self.has_more = False
        self._args_bytes = self._parts_bytes = 0

    def feed(self, data: bytes) -> list[Command]:
        """Consume `data` and return the completed commands. The work per call is bounded (see `has_more`)."""
        commands: list[Command] = []
        if self.error:
            return commands
        if self._bytes_to_skip:
            data, self._bytes_to_skip = data[self._bytes_to_skip :], max(0, self._bytes_to_skip - len(data))
            if self._bytes_to_skip:
                return commands
            if not self._remaining_args:
                commands.append(self._end_oversized())
        new_bytes = len(data)
        if self._parts:
            self._parts.append(data)
            self._parts_bytes += new_bytes
            self._missing_bytes -= new_bytes
            if self._missing_bytes > 0:
                return commands
            data = b"".join(self._parts)
            self._parts = []
        try:
            counted_args = len(self._args)
            self._parse(data, commands)
            if commands:
                counted_args = self._args_bytes = 0
            self._args_bytes += sum(map(len, self._args[counted_args:]))
            self._parts_bytes = len(self._parts[0]) if self._parts else 0
            if self._args_bytes > BLOCK_BYTES_MAX or len(self._args) > BLOCK_ARGUMENTS_MAX or self.size_error:
                self.size_error = self.size_error or TOO_LARGE
                self._args = []
                self._args_bytes = 0
        except ProtocolError as error:
            self.reject(str(error))
        return commands

    def _end_oversized(self) -> OversizedCommand:
        text, self.size_error = self.size_error, ""
        return OversizedCommand(text)

    def _parse(self, data: bytes, commands: list[Command]) -> None:
        """Append complete commands to `commands` and buffer the remainder. Raises `ProtocolError`."""
        args = self._args
        remaining = self._remaining_args
        offset = 0
        size_bytes = len(data)
        header_count = 0
        self.has_more = False
        while offset < size_bytes:
            end = data.find(b"\n", offset)
            if end < 0:
                if size_bytes - offset > _LINE_BYTES_MAX:
                    raise ProtocolError("too big inline request")
                self._missing_bytes = 1
                break
            if remaining:
                if data[offset] != _STRING:
                    raise ProtocolError(f"expected '$', got '{chr(data[offset])}'")
                digits = data[offset + 1 : end - 1]
                stop = end + 1 + (_COMMON_LENGTHS.get(digits) or self._parse_bulk_length(digits))
                if stop + 2 > size_bytes:
                    if self.size_error:
                        self._bytes_to_skip, offset, remaining = stop + 2 - size_bytes, size_bytes, remaining - 1
                    else:
                        self._missing_bytes = stop + 2 - size_bytes
                    break
                args.append(data[end + 1 : stop])
                offset = stop + 2
                remaining -= 1
                if not remaining:
                    commands.append(self._end_oversized() if self.size_error else args)
                    args = []
            elif header_count >= _HEADERS_PER_FEED_MAX:
                self._missing_bytes = 0
                self.has_more = True
                break
            elif data[offset] == _ARRAY:
                header_count += 1
                remaining = max(0, _parse_length(data[offset + 1 : end - 1], _MULTIBULK_MAX, "multibulk"))
                offset = end + 1
            else:
                line = data[offset:end].strip()
                has_quotes = b'"' in line or b"'" in line
                header_count += _INLINE_COST + has_quotes * len(line) // 2
                words = _split_inline(line) if has_quotes else line.split()
                if words and words[0].upper() in _HTTP_MARKERS:
                    raise ProtocolError("unexpected HTTP request, possibly from a browser")
                if words:
                    commands.append(words)
                offset = end + 1
        self._args = args
        self._remaining_args = remaining
        if offset < size_bytes:
            self._parts = [data[offset:]]

    def _parse_bulk_length(self, text: bytes) -> int:
        size_bytes = _parse_length(text, _BULK_BYTES_MAX, "bulk")
        if size_bytes > ARGUMENT_BYTES_MAX:
            self.size_error = self.size_error or argument_too_long(size_bytes)
        return size_bytes


def _parse_length(text: bytes, limit: int, kind: str) -> int:
    try:
        length = parse_int(text)
    except CommandError:
        length = limit + 1
    if length > limit or (length < 0 and kind == "bulk"):
        raise ProtocolError(f"invalid {kind} length")
    return length


def _split_inline(line: bytes) -> Command:
    """Split an inline command into arguments, following Redis's rules for quotes and escapes."""
    words: Command = []
    offset = 0
    while offset < len(line):
        if line[offset : offset + 1].isspace():
            offset += 1
            continue
        word = bytearray()
        quote = b""
        while offset < len(line):
            byte = line[offset : offset + 1]
            offset += 1
            if quote:
                if byte == b"\\" and offset < len(line) and (quote == b'"' or line[offset : offset + 1] == b"'"):
                    escaped, offset = _parse_escape(line, offset) if quote == b'"' else (b"'", offset + 1)
                    word += escaped
                elif byte == quote:
                    if offset < len(line) and not line[offset : offset + 1].isspace():
                        raise ProtocolError("unbalanced quotes in request")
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
            raise ProtocolError("unbalanced quotes in request")
        words.append(bytes(word))
    return words


_ESCAPES = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def _parse_escape(line: bytes, offset: int) -> tuple[bytes, int]:
    """Decode the escape sequence that follows a backslash. Return the byte and the next offset."""
    if line[offset : offset + 1] == b"x":
        try:
            return bytes([int(line[offset + 1 : offset + 3], 16)]), offset + 3
        except ValueError:
            return b"x", offset + 1
    return _ESCAPES.get(line[offset : offset + 1], line[offset : offset + 1]), offset + 1
