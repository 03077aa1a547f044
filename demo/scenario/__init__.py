"""`python -m demo scenario`: a walkthrough of the shop that includes a leader failover."""
