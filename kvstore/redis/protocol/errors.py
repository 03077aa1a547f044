"""The errors of commands. Their texts are Redis's own, because programs and libraries look at them."""

from __future__ import annotations

DAMAGED = (
    "ERR the records of a key are damaged, and nothing was changed: a program has written them without Redis "
    "commands. Delete them with `kvstore del`"
)


class CommandError(Exception):
    """A command was refused, and changed nothing. The text begins with Redis's code, for example `WRONGTYPE`."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


class RequestRefused(Exception):
    """The whole request was refused in the middle, and none of its changes may stay."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self.text = text


def wrong_type() -> CommandError:
    return CommandError("WRONGTYPE Operation against a key holding the wrong kind of value")


def syntax_error() -> CommandError:
    return CommandError("ERR syntax error")


def wrong_count(command: str) -> CommandError:
    """Return the error for a wrong number of arguments."""
    return CommandError(f"ERR wrong number of arguments for '{command.lower()}' command")


def not_an_integer() -> CommandError:
    return CommandError("ERR value is not an integer or out of range")


def not_a_float() -> CommandError:
    return CommandError("ERR value is not a valid float")


def no_such_key() -> CommandError:
    return CommandError("ERR no such key")
