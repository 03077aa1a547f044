"""Code shared by all benchmarks: result types, the cluster under test, machine statistics and argument types."""
