"""The attacks listed in docs/operate/security.md.

`python -m tests.campaigns.security` runs them against three live nodes and the services, and reports what stopped each.
An attack consists of ordinary tests, listed in `attacks.py`, so the test suite also runs them against a smaller store.
"""
