"""How Redis keys are stored as records. Begin with `database.py`. A key with members is a `table.py`."""
