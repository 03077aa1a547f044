"""The commands that run nodes: `serve`, `join` and `dev`. Begin with `commands.py`."""
