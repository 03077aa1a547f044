"""Oscar's required settings, plus the production tuning that the Oscar and Django docs recommend."""

import os
from pathlib import Path

import oscar
from oscar.defaults import *  # noqa: F403

_DIRECTORY = os.environ["OSCAR_DIRECTORY"]

DEBUG = False
SECRET_KEY = os.environ["OSCAR_SECRET_KEY"]
ALLOWED_HOSTS = ["127.0.0.1"]
SITE_ID = 1
LANGUAGE_CODE = "en-gb"  # the language of Oscar's templates
ROOT_URLCONF = "bench.peers.oscar.site.urls"
INSTALLED_APPS = [*oscar.INSTALLED_APPS, "sorl.thumbnail"]
MIDDLEWARE = [
    "django.middleware.security.SecurityMiddleware",
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.common.CommonMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "bench.peers.oscar.site.caching.page_cache",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    "oscar.apps.basket.middleware.BasketMiddleware",
    "django.contrib.flatpages.middleware.FlatpageFallbackMiddleware",
]
_PROCESSORS = [
    "django.template.context_processors.request",
    "django.contrib.auth.context_processors.auth",
    "django.contrib.messages.context_processors.messages",
    "oscar.apps.search.context_processors.search_form",
    "oscar.apps.checkout.context_processors.checkout",
    "oscar.apps.communication.notifications.context_processors.notifications",
    "oscar.core.context_processors.metadata",
    "bench.peers.oscar.site.caching.token_placeholder",
]
_ENGINE = "django.template.backends.django.DjangoTemplates"
_DIRS = [Path(__file__).with_name("templates")]
TEMPLATES = [{"BACKEND": _ENGINE, "DIRS": _DIRS, "APP_DIRS": True, "OPTIONS": {"context_processors": _PROCESSORS}}]
_DATABASE = {"ENGINE": "django.db.backends.postgresql", "HOST": f"{_DIRECTORY}/postgres", "NAME": "postgres"}
DATABASES = {"default": {**_DATABASE, "USER": "bench", "ATOMIC_REQUESTS": True, "CONN_MAX_AGE": None}}
# Lists read the cache for every thumbnail and category, so use local memory, with room for all of them.
_LOCAL_CACHE = {"BACKEND": "django.core.cache.backends.locmem.LocMemCache", "OPTIONS": {"MAX_ENTRIES": 100_000}}
# Pages and product tiles are expensive to render, so all workers share them.
_SHARED_CACHE = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": os.environ["OSCAR_REDIS_URL"]}
CACHES = {"default": {**_LOCAL_CACHE, "TIMEOUT": None}, "pages": _SHARED_CACHE, "template_fragments": _SHARED_CACHE}
PAGE_CACHE_SECONDS = int(os.environ.get("OSCAR_PAGE_CACHE_SECONDS", "0"))
SESSION_ENGINE = "django.contrib.sessions.backends.signed_cookies"  # as in our shop
AUTHENTICATION_BACKENDS = ["oscar.apps.customer.auth_backends.EmailBackend"]
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]  # nobody signs in during the measurement
STATIC_URL, STATIC_ROOT = "/static/", f"{_DIRECTORY}/files/static"
MEDIA_URL, MEDIA_ROOT = "/media/", f"{_DIRECTORY}/files/media"
EMAIL_HOST, EMAIL_PORT = "127.0.0.1", int(os.environ["OSCAR_EMAIL_PORT"])
LOGGING = {"version": 1, "handlers": {"log": {"class": "logging.StreamHandler"}}, "root": {"handlers": ["log"]}}
HAYSTACK_CONNECTIONS = {"default": {"ENGINE": "haystack.backends.simple_backend.SimpleEngine"}}  # see `urls.py`
HAYSTACK_SIGNAL_PROCESSOR = "haystack.signals.BaseSignalProcessor"
OSCAR_ALLOW_ANON_CHECKOUT = True
OSCAR_DEFAULT_CURRENCY = "EUR"
OSCAR_PRODUCTS_PER_PAGE = 24  # as in our shop
# Disabled for fairness, because our shop lacks these features.
OSCAR_HIDDEN_FEATURES = ["reviews", "wishlists"]
OSCAR_RECENTLY_VIEWED_PRODUCTS = 0
