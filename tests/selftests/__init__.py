"""Tests that each checker and campaign can detect a violation."""
