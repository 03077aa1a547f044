"""Parts of all benchmarks: results as data (`results.py`), the measured cluster, the machine, and option types."""
