"""Tests of the repository as a whole: layers, package, docs and `deploy/`."""
