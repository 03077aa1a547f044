"""`kvstore console`: a read-only web view of a cluster. See docs/store/console.md.

The console has no permissions of its own. Each visitor signs in with an access key and gets a client that uses it, so
the nodes decide what the visitor can see. Responses are never shared between visitors.

| file | content |
|---|---|
| `app.py` | the listener, request validation, signing in and out |
| `sessions.py` | sessions and their limits |
| `pages.py` | the queries behind each page |
| `monitor.py`, `probes.py` | node status and recent statistics |
| `display.py` | formatting of numbers, values and plots |
| `templates/`, `static/` | the HTML, the stylesheet, and the script that keeps a page up to date |
"""
