"""Everything about Redis: its data types and commands on the records of this store, and the gateway for its clients.

`gateway/` speaks Redis's protocol. `node/` runs commands inside the nodes, and is all that the store sees of this
package. `importer/` copies a Redis server. `internal/` has the commands that only a gateway sends. The rest is pure:
the same command, records and time give the same reply and the same changes. So a replica runs commands inside `apply`,
and a gateway runs scripts with the same code.

One request runs through these modules:

1. `run.py` takes the commands of a request, one after the other.
2. `arguments/registry.py` knows each command: its function, how many arguments it takes, and which of them are keys.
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
| root + `*expiry/` + time + database + `/` + key | nothing: the key has to be looked at then |
| root + `*garbage/` + id | nothing: the members with this id belong to no key any more. Later, how far the sweep is |
| root + `*garbage/` + id + number | a range of members that was removed from its key (`storage/cuts.py`) |
| root + `*messages` | the newest messages that were published. If they need more records, these end with `/1`, `/2` … |
| root + `*functions` | all libraries of FUNCTION LOAD. Only the gateway uses it |
| root + `*scripts/` + SHA-1 | a script of SCRIPT LOAD. Only the gateway uses it |
| root + `*settings` | the settings that change what commands do |

**Rules**

1. Each command that changes a key also changes its own record, even if only a member is different. So one revision
   tells whether a key has changed. WATCH and scripts need this.
2. A command raises `CommandError` before its first change. So a command that fails changes nothing.
3. Commands are deterministic. Random numbers come only from `Shared.random`, which is the same on all replicas.
4. All work counts (`kvstore/work.py`). A loop counts by itself if it uses keys, members, records or arguments. Any
   other loop takes its items from `view.work.each`. `make verify NAME=costs` finds those that do not.
5. A new command, or a change of what one does, needs a new version of the cluster (`kvstore/protocol/versions.py`).
   Otherwise old and new nodes would apply the same entry differently.
"""
