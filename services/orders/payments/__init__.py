"""Payments and refunds: their rules, the interface of providers, its adapters, and reconciliation."""
