"""Operator commands, declared in `command.py`. The services do not depend on this package.

`audit/` is the auditor, `permissions.py` defines what each access key may do, and `own_shop/` runs a whole shop.
"""
