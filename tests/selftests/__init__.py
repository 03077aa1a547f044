"""Tests of the test infrastructure, mostly showing that each checker and campaign can detect a violation."""
