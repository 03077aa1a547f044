"""Four common operational failures, from which a client must recover on its own: `make verify NAME=hardships`."""
