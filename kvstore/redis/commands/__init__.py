"""The commands that run on the records, with a file for each data type. `strings.py` is the simplest one."""
