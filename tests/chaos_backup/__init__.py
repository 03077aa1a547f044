"""A follower of backups under load and kills: are its restores exact, and how much is lost with all nodes?"""
