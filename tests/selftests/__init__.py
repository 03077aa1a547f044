"""Tests of the test tools. They show that each check can fail."""
