"""What a node reports to operators: the HTTP port (`http.py`), its metrics, and its recent log lines."""
