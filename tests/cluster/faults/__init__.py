"""Kills, partitions, power loss and full disks, with real processes."""
