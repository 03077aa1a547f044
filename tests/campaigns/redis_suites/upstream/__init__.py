"""Runs the Redis (`tcl.py`) and fakeredis test suites against the gateway, and tracks their known failures."""
