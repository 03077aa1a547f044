"""Commands with which the gateway copies records, to run scripts on them. Clients cannot send them.

| command | returns |
|---|---|
| `_RECORDS key …` | the time in ms, then for each key its record (or null) and its revision |
| `_MEMBERS key revision start end reverse count` | members of a large key, or null if it has another revision |
| `_KEYS start count` | for each key of the database: its name, record and revision |
| `_REVISIONS key …` | the revisions of the keys, for WATCH |

`start` and `end` are the ends of record keys. An empty `end` means: no upper bound.
"""

from __future__ import annotations

from itertools import islice

from kvstore.protocol.model import prefix_end
from kvstore.redis.database import Database, Key
from kvstore.redis.registry import ALL, NO_KEYS, Args, command
from kvstore.redis.reply import Reply
from kvstore.redis.table import members_of


@command("_RECORDS", -1, ALL)
def records(db: Database, args: Args) -> Reply:
    found: list[Reply] = [db.now_ms]
    for name in args:
        is_there = db.find(name) is not None
        found += (db.record(name) if is_there else None, db.revision(name))
    return found


@command("_MEMBERS", 7)
def members(db: Database, args: Args) -> Reply:
    name, revision, start, end, reverse, count = args
    key = _key_at(db, name, int(revision))
    # Without an id, the prefix would be that of the members of all keys.
    if key is None or not key.table.stored_id:
        return None
    prefix = members_of(db.shared.root, key.table.stored_id)
    found = db.shared.view.scan(prefix + start, prefix + end if end else prefix_end(prefix), reverse == b"1")
    page: list[Reply] = []
    for record_key, value in islice(found, int(count)):
        page += (record_key[len(prefix) :], value)
    return page


def _key_at(db: Database, name: bytes, revision: int) -> Key | None:
    """Return the key if it has this revision. Otherwise its members may differ from those that the gateway has."""
    return db.find(name) if db.revision(name) == revision else None


@command("_KEYS", 3, NO_KEYS)
def keys(db: Database, args: Args) -> Reply:
    page: list[Reply] = []
    for key in islice(db.scan(args[0]), int(args[1])):
        page += (key.name, db.record(key.name), db.shared.view.revision(db.prefix + key.name))
    return page


@command("_REVISIONS", -2, ALL)
def revisions(db: Database, args: Args) -> Reply:
    return [db.revision(name) for name in args]
