"""What Redis's clients see: replies in RESP (`reply.py`), errors (`errors.py`), and number formats (`numbers.py`)."""
