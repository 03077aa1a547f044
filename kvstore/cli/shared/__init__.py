"""The shared parts of the commands: options (`options.py`), output (`text.py`), and logs (`logs.py`)."""

# Fewer garbage collections. Imports leave hardly any garbage. Almost no object on a node's hot path is cyclic, and the
# collector does not track messages and responses at all.
GC_THRESHOLDS = (20_000, 50, 100)
