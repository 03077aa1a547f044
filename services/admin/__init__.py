"""Commands for operators. The services do not depend on them. Begin with `command.py`.

`audit/` is the auditor, `rights.py` defines the rights of each access key, and `own_shop/` implements `make shop`.
"""
