"""Cluster-wide queries for operators: member status (`members.py`) and replica comparison (`verify.py`)."""
