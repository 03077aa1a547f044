"""Runs the shop on one Debian server, using the commands in docs/shop/start.md: `make verify NAME=one-machine`.

Requires root and access to the Debian and Python package repositories. DEBIAN_ROOT sets where the base system is
cached.
"""
