"""The commands of streams. Begin with `entries.py`. Consumer groups are in `stream_groups.py`."""
