"""The client listener (`native.py`), request forwarding (`relay.py`) and per-connection rate limits (`throttle.py`)."""
