"""The options of one simulated run, and its results."""

from __future__ import annotations

from collections import Counter

from msgspec import Struct, field


class Violation(Exception):
    """Raised when a rule is broken. `rule` is its short, stable name; `message` says what happened, with numbers."""

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(f"{rule}: {message}")
        self.rule = rule
        self.message = message


class Options(Struct, frozen=True, kw_only=True):
    """The options of one run. Everything in the run follows from them."""

    seed: int
    nodes: int = 3
    # Duration of faults and load in virtual seconds. Healing and the last checks come after it.
    duration_s: float = 60.0
    # The name of a mutant in `mutants.MUTANTS` that is patched in for this run; empty for the unchanged product.
    mutant: str = ""
    # Kinds of fault (`faults.FAULTS`) to leave out.
    without: tuple[str, ...] = ()
    # The name of an aim in `aims.AIMS`. The run takes from it the pace of faults, the workloads and the limits.
    aim: str = ""


class Counts(Struct, kw_only=True):
    """Counts of what happened in one run, or the sum of many runs."""

    runs: int = 0
    virtual_s: float = 0.0
    node_s: float = 0.0  # nodes × virtual seconds
    faulty_s: float = 0.0  # virtual seconds in which faults happened
    led_s: float = 0.0  # the part of them with a leader
    judged_s: float = 0.0  # the part of them in which writes had to succeed (`checks/progress.py`)
    judged_degraded_s: float = 0.0  # the part of those in which a fault affected a voter, or a link between voters
    elections: int = 0  # terms in which a leader was elected while faults happened
    crashes: int = 0  # processes and machines that died from a fault
    recoveries: int = 0  # nodes that came back by themselves after a full disk, a hang or damage
    repairs: int = 0  # damaged states that a node has replaced by itself
    online_repairs: int = 0  # replacements that arrived while the damaged node was serving
    rewrites: int = 0  # rewrites of a damaged log
    resends: int = 0  # times that a leader has found that a follower had lost entries
    scrubs: int = 0  # scrubs that a node has completed
    snapshot_installs: int = 0
    membership_changes: int = 0  # committed configurations after the first one
    transfers: int = 0
    entries: int = 0  # committed log entries
    client_operations: int = 0  # operations that clients began
    acknowledged: int = 0
    unknown: int = 0
    faults: Counter[str] = field(default_factory=Counter)  # kind of fault -> number of times

    def add(self, other: Counts) -> None:
        for name in self.__struct_fields__:
            if name == "faults":
                self.faults.update(other.faults)
            else:
                setattr(self, name, getattr(self, name) + getattr(other, name))


class Outcome(Struct, kw_only=True):
    """The result of one run. `violation` is empty if nothing was wrong."""

    options: Options
    counts: Counts
    rule: str = ""
    violation: str = ""
    at_s: float = 0.0  # virtual seconds until the end or the violation
    real_s: float = 0.0
    cpu_s: float = 0.0  # CPU seconds; less than `real_s` if the machine is busy with other work
    story_digest: str = ""  # digest of all events: two runs of one seed have the same
    story: str = ""  # the shortest story of a violation, ready to print
