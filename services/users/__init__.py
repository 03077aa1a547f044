"""The user service: `accounts/`, `authentication/`, `erasure/` and store credit (`credit.py`), with their endpoints in
`api/`. Begin with `records.py`, which lists the keys, and `service.py`, which connects the parts.
"""
