"""Variants of the `kvstore` command that tests start as nodes: with faults, small limits or another version."""
