"""Mutants of Redis commands: transactions, scripts, expiry, and clients that wait (X18)."""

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
def watched_keys_may_change(patches: Patches) -> None:
    """A transaction or a script takes effect although a key that it has read was changed meanwhile."""
    patches.rewrite(
        commands, "_are_unchanged", ("if database.revision(watch.key) != max(0, watch.revision):", "if False:")
    )


@mutant("X18b", aim="scripts")
def watched_keys_may_come_and_go(patches: Patches) -> None:
    """A transaction takes effect although a key that was missing at its WATCH has been there meanwhile."""
    patches.rewrite(commands, "_are_unchanged", ("if watch.revision < 0 and", "if False and"))


@mutant("X18c", aim="scripts")
def scripts_get_other_random_numbers(patches: Patches) -> None:
    """The nodes run the commands of a script with other random numbers than the script had."""
    patches.rewrite(commands, "_run_block", ("seed = block.seed\n", "pass\n"))


@mutant("X18d", aim="scripts")
def scripts_run_at_another_time(patches: Patches) -> None:
    """The nodes run the commands of a script at their own time, not at that of the script."""
    patches.rewrite(commands, "_run_block", ("now_ms = committed_ms = block.at_ms\n", "pass\n"))


@mutant("X18e", aim="slow scripts")
def scripts_read_torn_keys(patches: Patches) -> None:
    """While a script reads a large key page by page, others may change it."""
    patches.rewrite(copies, "_key_at", (" if db.revision(name) == revision else None", ""))


@mutant("X18f", aim="expiring locks")
def expired_keys_come_back(patches: Patches) -> None:
    """A read hides an expired key by the clock of its node, although no log entry has this time yet."""
    patches.rewrite(Database, "find", ("key.deadline_ms > self.shared.committed_ms", "False"))


@mutant("X18g", aim="cleanup")
def keys_that_expire_sooner_are_forgotten(patches: Patches) -> None:
    """If a key gets a shorter time to live, the cleanup still looks at it only when the longer one is over."""
    patches.rewrite(Database, "save", (" or key.deadline_ms < key.looked_at_ms", ""))


@mutant("X18h", aim="scripts")
def ids_of_members_are_used_twice(patches: Patches) -> None:
    """Two keys that become large in one transaction get the same id for the records of their members."""
    patches.rewrite(commands._BlockView, "new_id", ("self._ids += 1", "self._ids = 1"))


@mutant("X18i", aim="scripts")
def waiting_clients_miss_a_change(patches: Patches) -> None:
    """A client that waits for a key only hears of changes after its watch stands, not of those since its last look."""
    patches.rewrite(Watches, "add", ("self._watch(key, watched, revision + 1,", "self._watch(key, watched, 0,"))


@mutant("X18j", aim="wrong clocks")
def one_clock_sets_redis_time(patches: Patches) -> None:
    """Redis time leaps to the latest clock that has responded, and not to the one that a majority confirms."""
    patches.rewrite(Clocks, "record_reply", ("for vote in votes)[-majority]", "for vote in votes)[-1]"))


@mutant("X18k", aim="wrong clocks")
def one_clock_makes_redis_time_sure(patches: Patches) -> None:
    """A leader whose clock is behind takes that clock for the real time."""
    patches.rewrite(Clocks, "bounds", ("if high_ms - TOLERANCE_MS <= wall_ms <=", "if wall_ms <="))


@mutant("X18l", aim="scripts")
def effects_ignore_what_was_read(patches: Patches) -> None:
    """The effects of scripts are written although a record that they have read was changed meanwhile."""
    patches.rewrite(commands, "_write_effects", ("write_if(script_effects.read,", "write_if({},"))


@mutant("X18m", aim="calm locks")
def effects_may_come_late(patches: Patches) -> None:
    """The effects of scripts are written although a key that they have read has expired meanwhile."""
    patches.rewrite(commands, "_write_effects", (" < script_effects.until_ms", ""))


@mutant("X18n", aim="scripts")
def trusted_guesses_are_never_checked(patches: Patches) -> None:
    """The effects of scripts do not depend on the records that the gateway has guessed to be absent."""
    patches.rewrite(Copy, "read_set", (", *[guess for guess in self._guessed if type(guess) is bytes]", ""))


@mutant("X18o", aim="scripts")
def mirrors_miss_changes(patches: Patches) -> None:
    """A mirror goes to the present revision, but leaves out the first entry that has changed records."""
    patches.rewrite(Mirror, "follow", ("*(changes.changed or ())", "*(changes.changed or ())[1:]"))
