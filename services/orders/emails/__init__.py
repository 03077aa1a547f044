"""Order emails. Start with `follower.py`. The templates are in `shared/emails/`."""
