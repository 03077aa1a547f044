"""Scripted order and account scenarios, compared with golden transcripts. Start with `transcript.py`."""
