"""The attacks of docs/operate/security.md.

`python -m tests.campaigns.security` tries them against three running nodes and the services, and says what stopped
each. An attack is one or several ordinary tests: `attacks.py` lists them. So `make test` also runs them, on a small
store.
"""
