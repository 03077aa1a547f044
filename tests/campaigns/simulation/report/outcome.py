from __future__ import annotations

from collections import Counter

from msgspec import Struct, field


class Violation(Exception):
    """Raised when a rule is broken. `rule` is its short, stable name, and `message` gives the details."""

    def __init__(self, rule: str, message: str) -> None:
        super().__init__(f"check '{rule}' failed: {message}")
        self.rule = rule
        self.message = message


class Options(Struct, frozen=True, kw_only=True):
    """The options that fully determine a run."""

    seed: int
    nodes: int = 3
    # Virtual seconds of load and faults, excluding healing and the final checks.
    duration_s: float = 60.0
    # A key of `mutants.MUTANTS`, or empty for the unmodified product.
    mutant: str = ""
    # Faults (`nemesis.FAULTS`) to exclude.
    without: tuple[str, ...] = ()
    # A key of `aims.AIMS`, which sets the fault rate, the workloads and the limits.
    aim: str = ""


class Counts(Struct, kw_only=True):
    """Statistics for one run, or the sum over many."""

    runs: int = 0
    virtual_s: float = 0.0
    node_s: float = 0.0  # nodes × virtual seconds
    faulty_s: float = 0.0  # virtual seconds of fault injection
    led_s: float = 0.0  # part of `faulty_s` with a leader
    judged_s: float = 0.0  # part of `faulty_s` in which writes had to succeed (`checks/progress.py`)
    judged_degraded_s: float = 0.0  # part of `judged_s` with a fault on a voter or a link between voters
    elections: int = 0  # leaders elected during fault injection
    crashes: int = 0  # processes and machines that died from a fault
    recoveries: int = 0  # automatic recoveries from a full disk, a hang or damage
    repairs: int = 0  # damaged states that were replaced automatically
    online_repairs: int = 0  # replacements that arrived while the damaged node was serving
    rewrites: int = 0  # rewrites of a damaged log
    resends: int = 0  # times that a leader found that a follower had lost entries
    scrubs: int = 0  # completed scrubs
    snapshot_installs: int = 0
    membership_changes: int = 0  # committed changes to the members or their roles
    lifecycles: int = 0  # runs that grow and shrink the cluster (`faults/lifecycle.py`)
    shrinks_to_one: int = 0  # committed changes that left a sole voter
    old_configurations: int = 0  # configurations in which a joining node paused, and which predate it
    reused_names: int = 0  # part of `old_configurations` in which its name belonged to the only voter
    transfers: int = 0
    entries: int = 0  # committed log entries
    client_operations: int = 0  # operations started
    acknowledged: int = 0
    unknown: int = 0
    faults: Counter[str] = field(default_factory=Counter)  # fault -> occurrences

    def add(self, other: Counts) -> None:
        for name in self.__struct_fields__:
            if name == "faults":
                self.faults.update(other.faults)
            else:
                setattr(self, name, getattr(self, name) + getattr(other, name))


class Outcome(Struct, kw_only=True):
    """The result of one run. `rule` and `violation` are empty if it passed."""

    options: Options
    counts: Counts
    rule: str = ""
    violation: str = ""
    at_s: float = 0.0  # virtual seconds until the end or the violation
    real_s: float = 0.0
    cpu_s: float = 0.0  # CPU seconds; less than `real_s` if the machine is busy with other work
    story_digest: str = ""  # digest of all events, identical for runs with the same options
    story: str = ""  # the formatted report of the violation
