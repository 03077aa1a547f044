"""Command errors. Standard messages match Redis exactly, because applications and libraries parse them."""

from __future__ import annotations

DAMAGED = (
    "ERR the records of a key are damaged, and nothing was changed: a program has written them without Redis "
    "commands. Delete them with `kvstore del`"
)


class CommandError(Exception):
    """A command failed without changing anything. `text` starts with a Redis error code, such as `WRONGTYPE`."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class RequestRefused(Exception):
    """The whole request was aborted, and all of its changes must be discarded."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


def wrong_type() -> CommandError:
    return CommandError("WRONGTYPE Operation against a key holding the wrong kind of value")


def syntax_error() -> CommandError:
    return CommandError("ERR syntax error")


def wrong_arity(command: str) -> CommandError:
    return CommandError(f"ERR wrong number of arguments for '{command.lower()}' command")


def not_an_integer() -> CommandError:
    return CommandError("ERR value is not an integer or out of range")


def not_a_float() -> CommandError:
    return CommandError("ERR value is not a valid float")


def no_such_key() -> CommandError:
    return CommandError("ERR no such key")
