"""A node's telemetry: health checks and metrics over HTTP (begin with `http.py`), and its recent log lines."""
