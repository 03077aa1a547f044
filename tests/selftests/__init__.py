"""Tests of the fake disk and network, and proofs that each checker can detect a violation."""
