"""Mails to customers: their templates, and how they are sent. docs/mails.md is the guide."""
