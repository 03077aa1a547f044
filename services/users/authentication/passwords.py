"""Password policy (OWASP ASVS 5, chapter 6) and argon2id hashing.

Hashing and strength estimation each take up to about 25 ms of CPU time. Both run in a small thread pool. Once
`PENDING_HASHES_MAX` are pending, requests fail with `overloaded`, so that sign-ins cannot exhaust CPU and memory.

Unknown emails are checked against a dummy hash, so that timing does not reveal whether an account exists.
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

# Hashing is CPU-bound, so more threads than cores would only cost memory (19 MiB each). The cap of 4 leaves cores for
# the event loop and the store.
_THREADS: Final = min(4, os.cpu_count() or 1)
# With two threads, the last of 64 requests waits 0.8 s. A longer wait would make users resubmit the form.
PENDING_HASHES_MAX: Final = 64

# zxcvbn's estimate for eight random characters. The per-account throttle allows a million guesses a year.
GUESSES_MIN: Final = 10**8
# Estimation is quadratic in the length, so only a prefix is scored.
_ESTIMATED_CHARS_MAX: Final = 32
# zxcvbn tries every combination of l33t substitutions, which takes seconds for a crafted password. The table is not
# configurable, so cut it down to the common substitutions in place.
matching.L33T_TABLE.clear()
matching.L33T_TABLE.update(a=["4", "@"], e=["3"], i=["1", "!"], l=["1"], o=["0"], s=["$", "5"], t=["7"])
# Matches a word padded with digits and symbols, such as `Autumn2026!`. Attackers try these first, but zxcvbn overrates
# them.
_PADDED_WORD: Final = re.compile(r"[\W_]?(\w[\w@$]{2,15}?)[\W_]{0,2}\d{0,4}[\W_]{0,2}")
_COMMON_WORD_GUESSES: Final = 10**5
_ZXCVBN_LOCK: Final = threading.Lock()  # zxcvbn stores the user inputs in a global variable

T = TypeVar("T")


def check_length(password: str) -> None:
    """Validate the length of a password that did not come from an HTTP body. Raises `Problem` `invalid_body`."""
    if not PASSWORD_CHARS_MIN <= len(password) <= PASSWORD_CHARS_MAX:
        detail = f"The password must be {PASSWORD_CHARS_MIN} to {PASSWORD_CHARS_MAX} characters long"
        raise field_problem("/password", "invalid_value", detail)


def is_weak(password: str, email: str) -> bool:
    """Return whether a password is easy to guess for someone who knows the email."""
    email, password = email.lower(), unicodedata.normalize("NFKC", password)  # zxcvbn does not fold full-width letters
    # Truncate a repeating password after a whole repetition, because a partial one would be scored as a new word.
    period = (password * 2).find(password, 1)
    prefix = password[: _ESTIMATED_CHARS_MAX // period * period or _ESTIMATED_CHARS_MAX]
    user_inputs = [text[:_ESTIMATED_CHARS_MAX] for text in (email, email.partition("@")[0], *re.findall(r"\w+", email))]
    padded_word = _PADDED_WORD.fullmatch(password)
    with _ZXCVBN_LOCK:
        if padded_word and zxcvbn(padded_word[1], user_inputs)["guesses"] < _COMMON_WORD_GUESSES:
            return True
        return bool(zxcvbn(prefix, user_inputs)["guesses"] < GUESSES_MIN)


class Passwords:
    """Hashes and verifies passwords in a thread pool. Use one instance per process, and close it on shutdown."""

    def __init__(self) -> None:
        self._hasher = PasswordHasher(time_cost=2, memory_cost=19456, parallelism=1, type=Type.ID)
        self._threads = ThreadPoolExecutor(max_workers=_THREADS, thread_name_prefix="argon2")
        self._pending_count = 0
        # Computed by `start` rather than lazily, which would make the first unknown email measurably slower.
        self._dummy_hash = ""

    async def start(self) -> None:
        """Compute the dummy hash. Call this before serving requests."""
        self._dummy_hash = await self.hash(secrets.token_urlsafe(24))

    async def hash_new(self, password: str, email: str, pointer: str = "/password") -> str:
        """Check a new password's strength, but not its length, and hash it. Raises `Problem` `common_password`."""
        if await self._run(lambda: is_weak(password, email)):
            advice = "Choose a password that is harder to guess, such as three or four unrelated words"
            raise field_problem(pointer, "common_password", advice, problem="common_password")
        return await self.hash(password)

    async def hash(self, password: str) -> str:
        return await self._run(lambda: self._hasher.hash(password))

    async def verify(self, password_hash: str, password: str) -> bool:
        return await self._run(lambda: self._matches(password_hash, password))

    async def verify_dummy(self, password: str) -> None:
        """Spend as much time as `verify` would, for an account that does not exist."""
        await self.verify(self._dummy_hash, password)

    def needs_rehash(self, password_hash: str) -> bool:
        return self._hasher.check_needs_rehash(password_hash)

    def close(self) -> None:
        self._threads.shutdown(wait=True, cancel_futures=True)

    def _matches(self, password_hash: str, password: str) -> bool:
        try:
            return self._hasher.verify(password_hash, password)
        except VerifyMismatchError:
            return False
        except (InvalidHashError, VerificationError) as error:
            # A damaged record must not be mistaken for a wrong password.
            raise RuntimeError("a stored password hash cannot be verified") from error

    async def _run(self, work: Callable[[], T]) -> T:
        if self._pending_count >= PENDING_HASHES_MAX:
            raise Problem("overloaded", "Too many sign-ins in progress; try again in a moment")
        self._pending_count += 1
        try:
            return await asyncio.get_running_loop().run_in_executor(self._threads, work)
        finally:
            self._pending_count -= 1
