"""Mutants of indexes (X19): one for each way in which a record can change."""

from __future__ import annotations

from kvstore.redis.node import commands
from kvstore.state import txn
from kvstore.state.committed import CommittedState
from kvstore.state.indexes import steps, upkeep
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X19a", aim="indexes")
def plain_put_skips_indexes(patches: Patches) -> None:
    """A single put takes the fast path even if its key is indexed."""
    patches.rewrite(txn, "execute", (" or request.key.startswith(view.indexes.prefixes)", ""))


@mutant("X19b", aim="indexes")
def transaction_skips_indexes(patches: Patches) -> None:
    """A transaction does not update indexes, although a single operation does."""
    patches.rewrite(txn, "_execute_txn", ("executor.finish()", "executor.finish(False)"))
    patches.rewrite(
        txn._Executor,
        "finish",
        ("def finish(self)", "def finish(self, is_single=True)"),
        ("derive(", "is_single and derive("),
    )


@mutant("X19c", aim="indexes")
def range_delete_keeps_index_entries(patches: Patches) -> None:
    """A range delete removes records, but not their entries."""
    patches.rewrite(
        txn,
        "execute",
        (
            "executor.finish()",
            "view.write(executor._writes, executor._before) if kind is Delete and request.end else executor.finish()",
        ),
    )


@mutant("X19d", aim="indexes")
def lease_end_keeps_index_entries(patches: Patches) -> None:
    """Records that expire or are revoked leave their entries behind."""
    patches.rewrite(txn, "end_lease", ("derive(view, writes, replaced, pace)", "pass"))


@mutant("X19e", aim="indexes")
def redis_commands_skip_indexes(patches: Patches) -> None:
    """Redis commands write into an indexed collection unchecked."""
    patches.rewrite(
        commands._BlockView, "commit", ("derive(view, writes, self._before, view.budget.work.spend)", "pass")
    )


@mutant("X19f", aim="indexes")
def backfill_skips_a_record(patches: Patches) -> None:
    """A build resumes after the record at which its last step stopped, instead of at it."""
    patches.rewrite(steps, "_build_step", ("key[len(status.prefix) :]", 'key[len(status.prefix) :] + b"\\x00"'))


@mutant("X19g", aim="indexes")
def writes_skip_incomplete_indexes(patches: Patches) -> None:
    """Writes maintain an index only once it is complete, so it misses changes behind the backfill."""
    patches.rewrite(
        upkeep,
        "derive",
        ("catalog.covering(key)", "[index for index in catalog.covering(key) if index.entries in catalog.ready]"),
        imported_by=(txn, commands),
    )


@mutant("X19h", aim="indexes")
def unique_index_accepts_duplicates(patches: Patches) -> None:
    """A record takes over the entry of another with the same unique value."""
    patches.rewrite(upkeep, "add_entry", ("if holder is not None and", "if False and"))


@mutant("X19i", aim="indexes")
def drop_leaves_index_entries(patches: Patches) -> None:
    """A drop ends after its first step."""
    patches.rewrite(steps, "_drop_step", ("if len(writes) < STEP_RECORDS:", "if True:"))


@mutant("X19j", aim="indexes")
def restart_forgets_indexes(patches: Patches) -> None:
    """A node that restarts or installs a snapshot does not load the catalog."""
    patches.rewrite(CommittedState, "__init__", ("Catalog(self.records.get(CATALOG))", "Catalog(None)"))


@mutant("X19k", aim="indexes")
def index_reads_are_not_validated(patches: Patches) -> None:
    """A transaction commits although the records that it read through an index have changed."""
    patches.rewrite(txn, "evaluate_compare", ("if compare.end is None:", "if compare.end is None or is_on_index:"))
