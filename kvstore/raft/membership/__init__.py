"""Cluster membership: bootstrap, membership changes, leadership transfer and peer authentication."""
