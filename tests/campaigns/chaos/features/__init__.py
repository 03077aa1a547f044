"""The features that run beside the workloads, all at once and during the faults. Begin with `base.py`."""
