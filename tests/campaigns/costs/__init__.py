"""Searches for the requests that cost a node the most CPU time and memory: `make verify NAME=costs`."""
