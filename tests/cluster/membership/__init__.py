"""Real nodes that join, leave, move or lose their disks."""
