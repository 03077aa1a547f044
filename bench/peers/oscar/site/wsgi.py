"""The WSGI application. gunicorn loads it before forking, so that each worker starts with a warm cache."""

from django.core.cache import cache
from django.core.wsgi import get_wsgi_application
from django.db import connection

application = get_wsgi_application()

from sorl.thumbnail.models import KVStore  # noqa: E402 (models need the application)

cache.set_many(dict(KVStore.objects.values_list("key", "value")))
connection.close()  # the workers must not share it
