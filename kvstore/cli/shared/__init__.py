"""Code shared by the commands: options, output, keys and values as text, and logging."""

# Collect garbage less often. Imports and a node's hot path create almost no reference cycles, and messages and
# responses are not tracked by the collector at all.
GC_THRESHOLDS = (20_000, 50, 100)
