"""Other stores and shops to compare against. `make bench-deps` installs them.

Each peer uses the run's scratch directory and its own ports, so servers already running on this machine are unaffected.
Durability settings keep their defaults: writes are synced before they are acknowledged.
"""
