"""Every Makefile target and campaign mentioned in docs, comments or messages must exist."""

from __future__ import annotations

import re

from bench.rig.environment import ROOT
from tests.campaigns.verify.campaigns import CAMPAIGNS, GROUPS
from tests.campaigns.verify.history import git
from tests.support.skips import needs_git

pytestmark = needs_git

# Matches a command in backticks or quotes, at the start of a line, after a colon, or within a shell command.
_COMMAND = re.compile(r"""(?:[`"']|^ *|: |\|\| |&& |exec |busy |=1 )make ([a-z][a-z-]*)(?=[`"']| +#| +[A-Z]+=|$)""")
_NAMES = re.compile(r"make verify NAME=(?:'([^']*)'|([\w-]+))")


def mentions() -> list[str]:
    return [line for line in git(ROOT, "grep", "-InE", r"\bmake [a-z]").splitlines() if "CHANGELOG.md:" not in line]


def test_each_mentioned_target_exists() -> None:
    targets = set(re.findall(r"^([a-z][a-z-]*):", (ROOT / "Makefile").read_text(), re.MULTILINE))
    assert [line for line in mentions() if set(_COMMAND.findall(line.split(":", 2)[2])) - targets] == []
    assert len(targets) <= 17, "add campaigns to tests/campaigns/verify/campaigns.py, not to the Makefile"


def test_each_mentioned_campaign_exists() -> None:
    names = {*CAMPAIGNS, *GROUPS, "--help"}
    assert [line for line in mentions() for match in _NAMES.findall(line) if set("".join(match).split()) - names] == []
