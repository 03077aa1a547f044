"""What reads and writes share: how a response reaches its client (`replies.py`), and the log of slow requests."""
