"""The HTTP layer beneath the endpoints: request bodies, responses, event streams, and the limits on connections and
request rates. Begin with `bodies.py` and `responses.py`.
"""
