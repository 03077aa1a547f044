"""How Redis keys are stored as records. Start with `database.py`. `table.py` stores the members of collections."""
