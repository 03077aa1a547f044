"""The HTTP endpoints of the order service, one file for each resource. They call the features and the rules. Begin with
`orders.py`.
"""
