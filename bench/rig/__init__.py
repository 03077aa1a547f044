"""Real processes on loopback, which the benchmarks, the tests and the campaigns share."""
