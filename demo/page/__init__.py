"""The page `/demo`, which only `make run` has: kill a node, and start a flash sale.

| file | content |
|---|---|
| `page.py` | the page itself. The other files know neither HTML nor HTTP |
| `controls.py` | the interface of its buttons |
| `demo_controls.py` | what the buttons do |
| `local_cluster.py` | the processes of `kvstore dev` |
"""
