"""Job queues under load: BullMQ, Sidekiq, Celery and RQ.

    python -m tests.campaigns.redis_suites.libraries --kill-every 10 --jobs 500 bullmq-load

`queues.py` names the libraries, `runs.py` runs one, and `journal.py` judges it. `drivers/` has a program for each.
"""
