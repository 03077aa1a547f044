"""Job queues under load: BullMQ, Sidekiq, Celery and RQ.

    python -m tests.campaigns.redis_suites.libraries --kill-every 10 --jobs 500 bullmq-load

`queues.py` lists the libraries, `runs.py` runs one with its driver from `drivers/`, and `journal.py` checks the result.
"""
