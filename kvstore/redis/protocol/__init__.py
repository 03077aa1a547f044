"""Redis's protocol: replies in RESP (`reply.py`), errors (`errors.py`), and number formats (`numbers.py`)."""
