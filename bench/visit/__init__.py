"""`python -m bench visit`: storefront visits per second, and their CPU cost in each process. See bench/README.md."""
