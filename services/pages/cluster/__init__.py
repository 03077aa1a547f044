"""The page `/cluster`, and its data.

| file | content |
|---|---|
| `page.py` | the page itself. The other files know neither HTML nor HTTP |
| `monitor.py` | the nodes, and the statistics of the last minute |
| `probes.py` | questions to the store that nobody has to wait for |
| `controls.py` | the interface of the buttons that only `make run` has |
"""
