"""Limited releases: products that a customer can order only with a *place*, which holds units or waits for them.

Start with `waitlist_rules.py`. `eligibility.py` checks the start time and the customer, and the keys are in
`records/limited_releases.py`.
"""
