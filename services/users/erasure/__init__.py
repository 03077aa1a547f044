"""Export and erasure of a user's data. Begin with `erasure.py`. `erased_list.py` keeps a restore from bringing an
erased account back.
"""
