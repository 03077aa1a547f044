"""Redis compatibility: data types and commands implemented on the store's records, and a gateway for clients.

`gateway/` speaks Redis's protocol. `node/` runs commands inside the nodes, and is all that the store sees of this
package. `importer/` copies a Redis server. `internal/` contains the commands that only a gateway sends. The rest is
pure: the same command, records and time give the same reply and the same changes, which lets replicas (inside `apply`)
and gateways (for scripts) share the code.

One request runs through these modules:

1. `run.py` executes the commands of a request in order.
2. `arguments/registry.py` maps each command to its function, its arity and its key arguments.
3. The function is in the module of its type in `commands/`, or in `commands/keys.py` if it works on every type.
4. It reads and changes keys through `storage/database.py`. `storage/view.py` is the interface to the records below.
5. `protocol/reply.py` turns what the function returned into bytes.

**Records**

A request names a `root`, by default `redis/`. Below it:

| record | holds |
|---|---|
| root + `0/` + key | a key of database 0: its type, its value or its members, and when it expires |
| root + `*members/` + id + name | a member of a large key |
| root + `*members/` + id + `#` + number | a node of its index of counts |
| root + `*expiry/` + time + database + `/` + key | nothing: marks a key to check for expiry at that time |
| root + `*garbage/` + id | nothing: the members with this id belong to no key any more. Later, the sweep's progress |
| root + `*garbage/` + id + number | a range of members that was removed from its key (`storage/cuts.py`) |
| root + `*messages` | the newest messages that were published. If they need more records, these end with `/1`, `/2` … |
| root + `*functions` | all libraries of FUNCTION LOAD. Only the gateway uses it |
| root + `*scripts/` + SHA-1 | a script of SCRIPT LOAD. Only the gateway uses it |
| root + `*settings` | the settings that change what commands do |

**Rules**

1. Each command that changes a key also changes its own record, even if only a member changes, so one revision
   tells whether a key has changed. WATCH and scripts need this.
2. A command raises `CommandError` before its first change, so a command that fails changes nothing.
3. Commands are deterministic. Random numbers come only from `Shared.random`, which is the same on all replicas.
4. All work is metered (`kvstore/work.py`), automatically in loops over keys, members, records or arguments. Any
   other loop takes its items from `view.work.each`. `make verify NAME=costs` finds unmetered loops.
5. A new command, or a change of what one does, needs a new cluster version (`kvstore/protocol/versions.py`).
   Otherwise old and new nodes would apply the same entry differently.
"""
