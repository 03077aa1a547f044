"""Passwords: the rules for new ones, and their argon2id hashes.

The rules are those of OWASP ASVS 5, chapter 6: 8 to 128 characters of any kind, but none that is easy to guess. The
library zxcvbn estimates that: it knows leaked passwords, words, names, dates, keyboard patterns, and their variants.
Hashes are argon2id with 19 MiB and two passes.

Hashing takes some 25 ms of one core on purpose, and an estimate at most as long. So both run in a few threads, and at
most `HASHING_MAX` passwords wait for them. Any more are refused with `overloaded`. Otherwise sign-ins could take all
cores and all memory.

For an unknown email, the service verifies a hash all the same (`verify_nobody`). So the response time does not tell
whether an account exists.
"""

from __future__ import annotations

import asyncio
import os
import re
import secrets
import threading
import unicodedata
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final, TypeVar

from argon2 import PasswordHasher, Type
from argon2.exceptions import InvalidHashError, VerificationError, VerifyMismatchError
from zxcvbn import matching, zxcvbn  # type: ignore[import-untyped]

from services.shared.problems import Problem, field_problem

PASSWORD_CHARS_MIN: Final = 8
PASSWORD_CHARS_MAX: Final = 128

# A hash keeps one core busy, so more threads than cores would only cost memory (19 MiB each). At most 4, because the
# event loop and the store need cores as well.
_THREADS: Final = min(4, os.cpu_count() or 1)
# With two threads, the last of 64 waits 0.8 s. If it took longer, people would press the button again.
HASHING_MAX: Final = 64

# Eight random characters need this many. The throttle of an account allows a million guesses in a year.
GUESSES_MIN: Final = 10**8
# The cost of an estimate grows with the square of the length. So only the beginning of a password counts.
_ESTIMATED_CHARS_MAX: Final = 32
# zxcvbn tries each combination of the signs that may stand for letters, which takes seconds for a crafted password. It
# has no argument for that table. With only the usual signs, there are only a few combinations.
matching.L33T_TABLE.clear()
matching.L33T_TABLE.update(a=["4", "@"], e=["3"], i=["1", "!"], l=["1"], o=["0"], s=["$", "5"], t=["7"])
# People meet rules for passwords by a year and a sign after a common word: `Autumn2026!`. Attackers try these first,
# but zxcvbn counts each part as a surprise.
_DECORATED: Final = re.compile(r"[\W_]?(\w[\w@$]{2,15}?)[\W_]{0,2}\d{0,4}[\W_]{0,2}")
_COMMON_WORD_GUESSES: Final = 10**5
_ESTIMATING: Final = threading.Lock()  # zxcvbn keeps the words of the email in a global variable

T = TypeVar("T")


def check_length(password: str) -> None:
    """Check a password that does not come from an HTTP body. Bodies are checked by their type. Raises `Problem`
    `invalid_body`."""
    if not PASSWORD_CHARS_MIN <= len(password) <= PASSWORD_CHARS_MAX:
        wanted = f"A password has {PASSWORD_CHARS_MIN} to {PASSWORD_CHARS_MAX} characters"
        raise field_problem("/password", "invalid_value", wanted)


def is_weak(password: str, email: str) -> bool:
    """Return whether a password is easy to guess, for somebody who knows the email."""
    email, password = email.lower(), unicodedata.normalize("NFKC", password)  # zxcvbn knows no full-width letters
    # If the password repeats a word, cut it between two of them. The rest of a word would count as a new one.
    period = (password * 2).find(password, 1)
    beginning = password[: _ESTIMATED_CHARS_MAX // period * period or _ESTIMATED_CHARS_MAX]
    own = [text[:_ESTIMATED_CHARS_MAX] for text in (email, email.partition("@")[0], *re.findall(r"\w+", email))]
    decorated = _DECORATED.fullmatch(password)
    with _ESTIMATING:
        if decorated and zxcvbn(decorated[1], own)["guesses"] < _COMMON_WORD_GUESSES:
            return True
        return bool(zxcvbn(beginning, own)["guesses"] < GUESSES_MIN)


class Passwords:
    """Hashes and verifies passwords in threads. Make one per process, and close it at the end."""

    def __init__(self) -> None:
        self._hasher = PasswordHasher(time_cost=2, memory_cost=19456, parallelism=1, type=Type.ID)
        self._threads = ThreadPoolExecutor(max_workers=_THREADS, thread_name_prefix="argon2")
        self._waiting = 0
        # The hash of a random password, for `verify_nobody`. `start` makes it, and not the first unknown email:
        # otherwise the response to that one would take longer.
        self._nobody = ""

    async def start(self) -> None:
        """Prepare `verify_nobody`. Call it before the process serves requests."""
        self._nobody = await self.hash(secrets.token_urlsafe(24))

    async def hash_new(self, password: str, email: str, pointer: str = "/password") -> str:
        """Return the hash of a password that somebody has chosen. Its length was checked before. Raises `Problem`
        `common_password`."""
        if await self._run(lambda: is_weak(password, email)):
            advice = "Choose a password that is harder to guess, such as three or four unrelated words"
            raise field_problem(pointer, "common_password", advice, problem="common_password")
        return await self.hash(password)

    async def hash(self, password: str) -> str:
        return await self._run(lambda: self._hasher.hash(password))

    async def verify(self, stored: str, password: str) -> bool:
        return await self._run(lambda: self._matches(stored, password))

    async def verify_nobody(self, password: str) -> None:
        """Take as long as `verify`, for an account that does not exist."""
        await self.verify(self._nobody, password)

    def outdated(self, stored: str) -> bool:
        """Return whether a hash was made with other parameters than the current ones."""
        return self._hasher.check_needs_rehash(stored)

    def close(self) -> None:
        self._threads.shutdown(wait=True, cancel_futures=True)

    def _matches(self, stored: str, password: str) -> bool:
        try:
            return self._hasher.verify(stored, password)
        except VerifyMismatchError:
            return False
        except (InvalidHashError, VerificationError) as error:
            # The record is damaged. This must not look like a wrong password.
            raise RuntimeError("a stored password hash cannot be verified") from error

    async def _run(self, work: Callable[[], T]) -> T:
        if self._waiting >= HASHING_MAX:
            raise Problem("overloaded", "Too many sign-ins at once; try again in a moment")
        self._waiting += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        finally:
            self._waiting -= 1
