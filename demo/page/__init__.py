"""The `/demo` page of `make run`, where visitors can kill a node and start a flash sale.

| file | content |
|---|---|
| `page.py` | the page, as a storefront extension. Start here |
| `state.py` | the state it displays |
| `controls.py` | the actions behind its buttons |
| `local_cluster.py` | control of the `kvstore dev` processes |
"""
