"""Caches lists and product pages for anonymous visitors without a basket, with the same TTL as our shop.

Django's page cache would store a copy per visitor, because these pages contain a CSRF token. Instead, templates render
a placeholder that is replaced in each response, which also makes product tiles cacheable.
"""

from django.conf import settings
from django.core.cache import caches
from django.http import HttpResponse
from django.middleware.csrf import get_token

_PLACEHOLDER = "csrf-token-placeholder"
_PERSONAL_COOKIES = {settings.SESSION_COOKIE_NAME, settings.OSCAR_BASKET_COOKIE_OPEN, "messages"}


def token_placeholder(request):
    return {"csrf_token": _PLACEHOLDER}


def page_cache(get_response):
    def respond(request):
        is_cacheable = (
            settings.PAGE_CACHE_SECONDS
            and request.method == "GET"
            and request.path.startswith(("/catalogue/", "/search/"))
            and _PERSONAL_COOKIES.isdisjoint(request.COOKIES)
        )
        if is_cacheable and (page := caches["pages"].get(request.get_full_path())):
            response = HttpResponse(page)
        else:
            response = get_response(request)
            if is_cacheable and response.status_code == 200:
                caches["pages"].set(request.get_full_path(), response.content, settings.PAGE_CACHE_SECONDS)
        response.content = response.content.replace(_PLACEHOLDER.encode(), get_token(request).encode())
        return response

    return respond
