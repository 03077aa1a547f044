"""One short test of each kind that needs real processes, so that `make test` covers the whole system."""
