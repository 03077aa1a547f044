"""Redis compatibility: data types and commands implemented on the store's records, and a gateway for clients.

`gateway/` speaks the Redis protocol. `node/` runs commands inside the nodes, and is the store's only entry point into
this package. `importer/` copies data from a Redis server. `internal/` contains the commands that only a gateway sends.
The rest is pure: the same command, records and time produce the same reply and the same changes, which lets replicas
(inside `apply`) and gateways (for scripts) share the code.

A request consists of *blocks*: sequences of commands that each run atomically. A block passes through these modules:

1. `run.py` executes its commands in order.
2. `arguments/registry.py` maps each command to its handler, its arity and its key arguments.
3. Handlers live in `commands/`, in one module per data type. Generic ones are in `commands/keys.py`.
4. They access keys through `storage/database.py`. `storage/view.py` is the interface to the underlying records.
5. `protocol/reply.py` encodes the handler's return value.

**Records**

All records are stored under the request's `root`, which defaults to `redis/`:

| record | contents |
|---|---|
| root + `0/` + key | a key in database 0: its type, its value or members, and its expiry time |
| root + `*members/` + id + name | a member of a large key |
| root + `*members/` + id + `#` + number | a node of a large key's count index |
| root + `*expiry/` + time + database + `/` + key | empty; schedules an expiry check for the key |
| root + `*garbage/` + id | queues a deleted key's members for background deletion (the *sweep*) |
| root + `*garbage/` + id + number | a range of members that was removed from its key (`storage/cuts.py`) |
| root + `*messages` | the most recently published messages. Overflow records end with `/1`, `/2` … |
| root + `*functions` | all libraries from FUNCTION LOAD (gateway only) |
| root + `*scripts/` + SHA-1 | a script from SCRIPT LOAD (gateway only) |
| root + `*settings` | settings that affect commands |

**Invariants**

1. Any change to a key, even to a single member, rewrites the key's own record. WATCH and scripts rely on this to detect
   changes by comparing a single revision.
2. A command raises `CommandError` before its first write, so a failed command changes nothing.
3. Commands are deterministic. Random numbers come only from `SharedState.random`, which is the same on all replicas.
4. All work is metered (`kvstore/work.py`). This is automatic for loops over keys, members, records or arguments. Any
   other loop must be charged explicitly, usually with `view.work.each`. `make verify NAME=costs` finds unmetered loops.
5. Adding a command or changing its behaviour requires a new cluster version (`kvstore/protocol/versions.py`). Otherwise
   old and new nodes would apply the same entry differently.
"""
