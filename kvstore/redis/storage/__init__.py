"""How Redis keys are stored as records. Begin with `database.py`. `table.py` stores keys that have members."""
