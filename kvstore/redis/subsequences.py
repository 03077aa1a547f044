"""LCS: the longest common subsequence of two strings.

The usual table has the length for each pair of prefixes. Here a row of it is one number, with a 0 bit where the length
rises. The method is from Heikki Hyyrö, "Bit-parallel LCS-length computation revisited" (2004).
"""

from __future__ import annotations

from kvstore.redis.database import Database, Kind
from kvstore.redis.errors import CommandError, syntax_error
from kvstore.redis.numbers import integer
from kvstore.redis.registry import TWO, Args, command
from kvstore.redis.reply import Reply
from kvstore.work import Work, pace, paced

# Redis's limit. The table then has 16 MiB here.
_CELLS_MAX = 1 << 27
# One step of work (`View.spend`).
_BYTES_PER_STEP, _CELLS_PER_STEP = 8, 10_000


@command("LCS", -3, TWO)
def lcs(db: Database, args: Args) -> Reply:
    keys = [db.find(name) for name in args[:2]]
    if any(key is not None and key.kind != Kind.STRING for key in keys):
        raise CommandError("ERR The specified keys must contain string values")
    left, right = (b"" if key is None else key.value for key in keys)
    options, size_min, words = set(), 0, iter(args[2:])
    for option in map(bytes.upper, words):
        if option in (b"IDX", b"LEN", b"WITHMATCHLEN"):
            options.add(option)
        elif option == b"MINMATCHLEN" and (number := next(words, None)) is not None:
            size_min = integer(number)
        else:
            raise syntax_error()
    if options >= {b"IDX", b"LEN"}:
        raise CommandError("ERR If you want both the length and indexes, please just use IDX.")
    cells = (len(left) + 1) * (len(right) + 1)
    if cells > _CELLS_MAX:
        raise CommandError("ERR Insufficient memory, transient memory for LCS exceeds proto-max-bulk-len")
    db.shared.view.spend((len(left) + len(right)) // _BYTES_PER_STEP + cells // _CELLS_PER_STEP)
    runs = _common_runs(left, right, db.shared.view.work)
    common = b"".join([left[start : start + size] for start, _, size in reversed(runs)])
    if b"IDX" not in options:
        return len(common) if b"LEN" in options else common
    shown = 3 if b"WITHMATCHLEN" in options else 2
    matches = [
        [(in_left, in_left + size - 1), (in_right, in_right + size - 1), size][:shown]
        for in_left, in_right, size in runs
        if size >= size_min
    ]
    return {b"matches": matches, b"len": len(common)}


def _common_runs(left: bytes, right: bytes, work: Work) -> list[tuple[int, int, int]]:
    """Return the pieces of the subsequence, the last one first: where each begins in both strings, and its size."""
    common = work.each(set(left) & set(right), 1 + len(right) // 128)
    places = {byte: int(right.translate(b"0" * byte + b"1" + b"0" * (255 - byte))[::-1], 2) for byte in common}
    row = ones = (1 << len(right)) - 1
    table, row_bytes = bytearray(), (len(right) + 7) // 8
    for byte in paced(left, 1 + row_bytes // 128):
        matching = row & places.get(byte, 0)
        row = (row + matching | row - matching) & ones
        table += row.to_bytes(row_bytes, "little")
    runs: list[tuple[int, int, int]] = []
    in_left, in_right = len(left) - 1, len(right) - 1
    while in_left >= 0 and in_right >= 0:
        pace(1)
        if left[in_left] == right[in_right]:
            size = runs.pop()[2] if runs and runs[-1][:2] == (in_left + 1, in_right + 1) else 0
            runs.append((in_left, in_right, size + 1))
            in_left, in_right = in_left - 1, in_right - 1
        elif table[in_left * row_bytes + in_right // 8] >> in_right % 8 & 1:
            in_right -= 1
        else:
            in_left -= 1
    return runs
