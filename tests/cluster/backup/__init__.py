"""Backup and restore, with real processes."""
