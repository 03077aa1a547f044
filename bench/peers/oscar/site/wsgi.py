"""The application for gunicorn. It is loaded before the workers are forked, so each begins with a warm cache."""

from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connection

application = get_wsgi_application()

from sorl.thumbnail.models import KVStore  # noqa: E402 (models need the application)

cache.set_many(dict(KVStore.objects.values_list("key", "value")))
connection.close()  # the workers must not share it
