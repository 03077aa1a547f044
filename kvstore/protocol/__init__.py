"""The common language of clients and nodes: requests, results, errors, limits and versions, and their bytes."""
