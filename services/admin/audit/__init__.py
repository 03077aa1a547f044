"""The auditor: checks that all orders, payments and stock in a store agree with each other (`python -m services
audit`)."""
