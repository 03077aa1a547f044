"""Job queues under load: BullMQ, Sidekiq, Celery and RQ. `../libraries.py` runs them."""
