"""`kvstore console`: a cluster in the browser. docs/store/console.md shows it.

The console has no rights of its own. Each visitor signs in with an access key, and gets a client with that key. So the
nodes decide what a visitor sees, and no visitor is shown a response that came for another one.

| file | content |
|---|---|
| `app.py` | the listener, the checks of each request, signing in and out |
| `sessions.py` | who is signed in, and the limits for that |
| `pages.py` | what each page asks the cluster |
| `monitor.py`, `probes.py` | the nodes, and the statistics of the last minute |
| `display.py` | numbers, values and plots as people read them |
| `templates/`, `static/` | the HTML, the stylesheet, and the script that keeps a page up to date |
"""
