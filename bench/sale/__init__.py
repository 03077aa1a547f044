"""`python -m bench sale`: paid sales per second, and their CPU cost in each process. See bench/README.md."""
