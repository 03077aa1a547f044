"""`python -m bench sale`: paid sales a second, and what one costs each process. See bench/README.md."""
