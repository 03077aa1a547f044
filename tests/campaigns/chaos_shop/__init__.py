"""Chaos testing of the whole shop: `make verify NAME=chaos-shop`, or `python -m tests.campaigns.chaos_shop --help`.

Each service has a three-node cluster. Two order services, a user service and two workers run against a mail server, a
fake Stripe and the sandbox provider, all three of which fail at random. Simulated shoppers compete for scarce stock,
while other users erase their accounts. Processes are killed with SIGKILL and restarted in a seeded order, and each
service and cluster also suffers a full outage. Slow links make one follower at a time fall behind.

After the last fault, the campaign waits for all jobs, places more orders, and reads back everything that was
acknowledged. It then restores an older backup of the orders, and audits both stores against each provider's books.
"""
