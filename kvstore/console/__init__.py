"""`kvstore console`: a read-only web view of a cluster. Start with `app.py`, and see docs/store/console.md.

The console has no permissions of its own. Each visitor signs in with an access key and gets a client that uses it, so
the nodes decide what the visitor can see. Responses are never shared between visitors.
"""
