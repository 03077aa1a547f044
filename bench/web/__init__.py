"""Load on one HTTP service, with wrk. `websystem.py` is the interface, and `shop.py` implements it for our services."""
