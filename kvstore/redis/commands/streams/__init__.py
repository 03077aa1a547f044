"""Stream commands. Start with `entries.py`. Consumer groups are in `stream_groups.py`."""
