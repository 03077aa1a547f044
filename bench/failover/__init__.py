"""`python -m bench failover`: what writers experience when the leader fails."""
