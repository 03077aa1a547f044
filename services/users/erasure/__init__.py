"""Export and erasure of a user's data. Begin with `erasure.py`. `erased_list.py` prevents a restore from reviving an
erased account.
"""
