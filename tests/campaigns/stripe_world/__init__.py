"""Tests the Stripe adapter against a third-party Stripe emulator and Stripe's OpenAPI specification."""
