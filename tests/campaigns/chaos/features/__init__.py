"""Features that run concurrently with the workloads and faults. Start reading at `base.py`."""
