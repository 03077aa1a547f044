"""Emails to customers: their templates, and how they are sent. docs/shop/emails.md is the guide."""
