"""Variants of the `kvstore` command with injected faults, small limits or a different version."""
