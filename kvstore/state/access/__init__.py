"""Access keys as part of the replicated state (`keys.py`), and what each of them may do (`rights.py`)."""
