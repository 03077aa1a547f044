"""The test suites of Redis (`tcl.py`) and of fakeredis, run on the gateway, with their known failures."""
