"""What the commands share: options and the connection (`options.py`), output (`text.py`), and logs (`logs.py`)."""
