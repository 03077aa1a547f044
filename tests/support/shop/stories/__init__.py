"""Stories of one order or one account, compared with their transcripts. Begin with `transcript.py`."""
