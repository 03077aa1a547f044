"""Export and erasure of user data. Start with `erasure.py`."""
