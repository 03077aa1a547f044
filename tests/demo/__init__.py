"""Tests of the demo: its scenario, the sandbox payment provider, the test data and the simulated shoppers."""
