"""Export and erasure of the personal data held by the order service."""
