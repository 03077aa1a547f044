"""`python -m bench visit`: visits a second through the pages, and what one costs each process. See bench/README.md."""
