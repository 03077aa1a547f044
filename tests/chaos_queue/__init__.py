"""The durable queue while workers and leaders are killed: `make chaos-queue`. `campaign.py` says more."""
