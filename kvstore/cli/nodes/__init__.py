"""The commands that run nodes: `serve`, `join` and `dev`. Start with `commands.py`."""
