"""The newest Python, Caddy, nginx and Redis from conda-forge: `make verify NAME=newest`."""
