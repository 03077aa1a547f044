"""The commands that the gateway does not just pass on to the store. Each module registers its own with `handler`."""
