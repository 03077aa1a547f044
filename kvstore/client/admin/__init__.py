"""Operators' calls that ask every member: their statuses (`members.py`), and a comparison of replicas (`verify.py`)."""
