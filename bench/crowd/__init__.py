"""`python -m bench crowd`: an open-loop benchmark in which more visitors arrive than the shop can serve."""
