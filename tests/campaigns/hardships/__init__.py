"""Four hardships of an ordinary machine, while one program takes orders: `make verify NAME=hardships`.

- The nodes may open 256 files each, and 1,000 idle connections arrive at every node.
- The disk of all nodes is full for a minute.
- All nodes come back at other addresses.
- The cluster is restored from a backup.

Nobody touches the program: it must recover by itself. `program.py` is that program, and
`hardships.py` causes the hardships.
"""
