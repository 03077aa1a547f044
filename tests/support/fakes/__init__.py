"""Fakes for disks (`files.py`), networks (`network.py`), time (`virtual_time.py`) and nodes (`server.py`)."""
