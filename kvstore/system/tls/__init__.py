"""TLS for all ports: certificate files (`certificates.py`), connections (`transport.py`), revocations (`trust.py`)."""
