"""The client library against a real cluster."""
