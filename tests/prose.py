"""Finds wording that readers stumble over, in comments, docstrings, messages, pages: `python -m tests.prose [PATH …]`.

It knows only the patterns that are cheap to look for. CONTRIBUTING.md has the rules behind them. If a pattern
flags standard English or a term of the field, change the pattern.
"""

from __future__ import annotations

import re
import subprocess
import sys
import tokenize
from collections.abc import Iterator
from pathlib import Path
from typing import Final, NamedTuple

_SENTENCE: Final = r"(?:\A|(?<=[.!?:;] )|(?<=\n\n)|(?<=[-*|] ))\s*"
# Patterns, and the advice for each.
PATTERNS: Final = {
    r"\bdesign section\b": "name the page or the module that says it",
    r"\bso many\b": '"at most 32", or the name of the number',
    _SENTENCE + r"(?:What|Who)\b(?! to\b)(?![^.]*[?:])": "name the subject: the entry, the caller, the peer",
    _SENTENCE + r"(?:One|Those) (?:that|who|which|whose)\b": "name the subject: the entry, the caller, the peer",
}
# Our former paraphrases, and the standard term for each. Tests and the changelog are not checked for these.
PARAPHRASES: Final = {
    r"\b(?:is|are|was|were) away\b(?! from)": '"unavailable"',
    r"\b[Pp]rocessor time\b": '"CPU time"',
    r"\b[Aa]n answer\b": '"a response", or "a reply" in Redis',
    r"\b[Aa] mail\b(?! (?:server|client|program|provider))|\b[Mm]ails\b(?![/.]\w)": '"email"',
    r"\b[Hh]and-overs?\b": '"leadership transfer"',
    r"\b[Ss]lowest writes\b": '"tail latency"',
    r"\bcluster (?:is|was) born\b|\b[Ff]ounders?\b": '"bootstrap", "initial member"',
}
# Texts that must not change. `bench compare` passes this one to older commits.
KEPT: Final = frozenset({"paid sales with tax, shipping, a coupon, an invoice and mails"})


class Found(NamedTuple):
    path: Path
    line: int
    text: str
    advice: str


def prose_of(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the texts in a file, each with the line on which it begins."""
    source = path.read_text()
    if path.suffix == ".md":
        blank = re.sub(
            r"^(```.*?^```|#+ .*?$)", lambda match: "\n" * match.group().count("\n"), source, flags=re.M | re.S
        )
        yield 1, re.sub(r"`[^`\n]*`", "``", blank)
        return
    comment: list[str] = []
    begins = last = 0
    with path.open("rb") as file:
        for token in tokenize.tokenize(file.readline):
            if token.type == tokenize.COMMENT:
                if comment and token.start[0] != last + 1:
                    yield begins, "\n".join(comment)
                    comment = []
                if not comment:
                    begins = token.start[0]
                last = token.start[0]
                comment.append(token.string.lstrip("#:! "))
            elif token.type == tokenize.STRING and " " in token.string:
                yield token.start[0], re.sub(r"`[^`\n]*`", "``", token.string.lstrip("rbfRBF").strip("\"'"))
    if comment:
        yield begins, "\n".join(comment)


def findings(path: Path) -> Iterator[Found]:
    patterns = PATTERNS if path.parts[0] in ("tests", "CHANGELOG.md") else PATTERNS | PARAPHRASES
    for begins, text in prose_of(path):
        if text in KEPT:
            continue
        flat = re.sub(r"(?<!\n)\n[ \t]*(?!\n)", " ", text)  # a line break within a sentence has the length of a space
        for pattern, advice in patterns.items():
            for match in re.finditer(pattern, flat):
                line = begins + text.count("\n", 0, match.start())
                yield Found(path, line, flat[match.start() : match.start() + 70].strip(), advice)


def main(arguments: list[str]) -> int:
    names = subprocess.run(
        ["git", "ls-files", "--", *(arguments or ["."])], check=True, capture_output=True, text=True
    ).stdout.splitlines()
    paths = [Path(name) for name in names if name.endswith((".py", ".md"))]
    found = [one for path in paths if path.exists() for one in findings(path)]
    for path, line, text, advice in found:
        print(f"{path}:{line}: {text!r}: {advice}")
    print(f"{len(found)} in {len(paths)} files" if found else f"the wording of {len(paths)} files is fine")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
