"""Access to existing orders."""
