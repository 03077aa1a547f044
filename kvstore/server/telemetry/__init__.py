"""A node's telemetry: health checks and metrics over HTTP (`http.py`), and recent log lines."""
