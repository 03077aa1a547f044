"""Commands for operators. No service needs them to run. Begin with `command.py`.

`audit/` is the auditor, `rights.py` has the rights of each access key, and `own_shop/` is `make shop`.
"""
