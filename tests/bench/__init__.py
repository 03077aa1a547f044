"""A smoke test for each benchmark, and tests of the checks that the benchmarks apply to the shop."""
