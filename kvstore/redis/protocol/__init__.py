"""The Redis protocol: RESP replies (`reply.py`), errors (`errors.py`) and number formats (`numbers.py`)."""
