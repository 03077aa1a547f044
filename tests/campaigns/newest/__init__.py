"""The newest Python, Caddy and nginx from conda-forge: `make verify NAME=newest`."""
