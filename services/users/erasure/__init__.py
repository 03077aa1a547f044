"""Export and erasure of user data.

Start with `erasure.py`. `erased_list.py` prevents a restore from reviving erased accounts.
"""
