"""What clients and nodes agree on: requests, results, errors, limits and versions, and their bytes."""
