"""The page `/demo`, which only `make run` has: kill a node, and start a flash sale.

| file | content |
|---|---|
| `page.py` | the page itself, as an extension of the shop's pages. Begin here |
| `state.py` | what it shows |
| `controls.py` | what the buttons do |
| `local_cluster.py` | the processes of `kvstore dev` |
"""
