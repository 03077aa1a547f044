"""The client listener. Begin with `native.py`; `relay.py` forwards requests to the leader, and `throttle.py` limits the
request rate of a connection.
"""
