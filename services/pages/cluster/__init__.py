"""The page `/cluster`, and its data.

| file | content |
|---|---|
| `page.py` | the pages themselves. The other files know neither HTML nor HTTP |
| `monitor.py` | the nodes, and the statistics of the last minute |
| `probes.py` | questions to the store that nobody has to wait for |
| `entries.py` | the newest transactions |
| `keys.py` | browses, searches and reads records |
| `readable.py` | which records the pages may read |
| `printable.py` | keys and values as text |
| `controls.py` | the interface of the buttons that only `make run` has |
"""
