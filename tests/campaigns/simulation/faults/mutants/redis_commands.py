"""Mutants of Redis transactions, scripts, expiry and blocking commands (X18)."""

from __future__ import annotations

from kvstore.raft.clocks import Clocks
from kvstore.redis.gateway.cluster.watches import Watches
from kvstore.redis.gateway.scripts.copy import Copy
from kvstore.redis.gateway.scripts.mirror import Mirror
from kvstore.redis.internal import copies
from kvstore.redis.node import commands
from kvstore.redis.storage.database import Database
from tests.campaigns.simulation.faults.mutants.mutant import Catalogue, Patches

catalogue = Catalogue()
mutant = catalogue.mutant


@mutant("X18a", aim="scripts")
def ignore_watched_key_changes(patches: Patches) -> None:
    """A transaction or script commits even though a key that it read has changed."""
    patches.rewrite(
        commands, "_are_unchanged", ("if database.revision(watch.key) != max(0, watch.revision):", "if False:")
    )


@mutant("X18b", aim="scripts")
def watch_misses_create_then_delete(patches: Patches) -> None:
    """A transaction commits even though a key that was absent at WATCH has since been created and deleted."""
    patches.rewrite(commands, "_are_unchanged", ("if watch.revision < 0 and", "if False and"))


@mutant("X18c", aim="scripts")
def replay_ignores_seed(patches: Patches) -> None:
    """Nodes replay a script's commands with a different random seed."""
    patches.rewrite(commands, "_run_block", ("seed = block.seed\n", "pass\n"))


@mutant("X18d", aim="scripts")
def replay_ignores_timestamp(patches: Patches) -> None:
    """Nodes replay a script's commands at their own time instead of the script's."""
    patches.rewrite(commands, "_run_block", ("now_ms = committed_ms = block.at_ms\n", "pass\n"))


@mutant("X18e", aim="slow scripts")
def scripts_read_torn_keys(patches: Patches) -> None:
    """A script reading a large key in pages does not detect concurrent changes."""
    patches.rewrite(copies, "_key_at", (" if db.revision(name) == revision else None", ""))


@mutant("X18f", aim="expiring locks")
def expire_keys_by_local_clock(patches: Patches) -> None:
    """A read treats a key as expired by the local clock, before the log has reached that time."""
    patches.rewrite(Database, "find", ("key.deadline_ms > self.shared.committed_ms", "False"))


@mutant("X18g", aim="cleanup")
def cleanup_ignores_shortened_ttl(patches: Patches) -> None:
    """When a key's TTL is shortened, cleanup still waits for the original deadline."""
    patches.rewrite(Database, "save", (" or key.deadline_ms < key.looked_at_ms", ""))


@mutant("X18h", aim="scripts")
def member_ids_are_reused(patches: Patches) -> None:
    """Two keys that become large in one transaction get the same id for their member records."""
    patches.rewrite(commands._BlockView, "new_id", ("self._ids += 1", "self._ids = 1"))


@mutant("X18i", aim="scripts")
def blocked_client_misses_wakeup(patches: Patches) -> None:
    """A blocked client misses changes made between its last read and the start of its watch."""
    patches.rewrite(Watches, "add", ("self._watch(key, watched, revision + 1,", "self._watch(key, watched, 0,"))


@mutant("X18j", aim="wrong clocks")
def redis_time_follows_fastest_clock(patches: Patches) -> None:
    """Redis time follows the clock that is furthest ahead instead of the majority."""
    patches.rewrite(Clocks, "record_reply", ("for vote in votes)[-majority]", "for vote in votes)[-1]"))


@mutant("X18k", aim="wrong clocks")
def leader_trusts_slow_clock(patches: Patches) -> None:
    """A leader trusts its own clock even when it is behind."""
    patches.rewrite(Clocks, "bounds", ("if high_ms - TOLERANCE_MS <= wall_ms <=", "if wall_ms <="))


@mutant("X18l", aim="scripts")
def skip_read_set_validation(patches: Patches) -> None:
    """A script's effects are written even though a record that it read has changed."""
    patches.rewrite(commands, "_write_effects", ("write_if(script_effects.read,", "write_if({},"))


@mutant("X18m", aim="calm locks")
def script_commits_after_expiry(patches: Patches) -> None:
    """A script's effects are written even though a key that it read has expired."""
    patches.rewrite(commands, "_write_effects", (" < script_effects.until_ms", ""))


@mutant("X18n", aim="scripts")
def read_set_omits_absent_keys(patches: Patches) -> None:
    """A script's read set omits the records that the gateway assumed to be absent."""
    patches.rewrite(Copy, "read_set", (", *[guess for guess in self._guessed if type(guess) is bytes]", ""))


@mutant("X18o", aim="scripts")
def mirrors_miss_changes(patches: Patches) -> None:
    """A mirror skips the first entry's changes when it advances to the current revision."""
    patches.rewrite(Mirror, "sync", ("*(changes.changed or ())", "*(changes.changed or ())[1:]"))
