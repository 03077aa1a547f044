from __future__ import annotations

from tests.campaigns.redis_suites.flows import PATIENCE_S, Target, flow
from tests.campaigns.redis_suites.flows.jobs import add
from tests.campaigns.redis_suites.flows.queues import rq_worker


def set_up(target: Target, backend: str) -> None:
    import django
    from django.conf import settings

    settings.configure(
        SECRET_KEY="only for tests",
        CACHES={"default": {"BACKEND": backend, "LOCATION": target.url}},
        SESSION_ENGINE="django.contrib.sessions.backends.cache",
        INSTALLED_APPS=["django.contrib.sessions", "django_rq"],
        RQ_QUEUES={"default": {"URL": target.url}},
    )
    django.setup()


def use_cache_and_session(name: str) -> None:
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    cache.set(name, 1, 60)
    assert not cache.add(name, 2)
    assert cache.incr(name, 4) == 5
    assert cache.touch(name, 90)
    cache.set_many({f"{name}:a": 1, f"{name}:b": 2}, 60)
    assert cache.get_many([f"{name}:a", f"{name}:b"]) == {f"{name}:a": 1, f"{name}:b": 2}
    assert cache.get_or_set(f"{name}:c", lambda: 7, 60) == 7
    cache.delete_many([f"{name}:a", f"{name}:b"])
    assert not cache.has_key(f"{name}:a")
    session = SessionStore()
    session["cart"] = [name]
    session.save()
    session = SessionStore(session.session_key)
    assert session["cart"] == [name]
    session.cycle_key()
    assert SessionStore(session.session_key)["cart"] == [name]
    session.flush()


@flow("django")
def django(target: Target) -> None:
    set_up(target, "django.core.cache.backends.redis.RedisCache")
    for name in target.rounds():
        use_cache_and_session(name)


@flow("django-redis")
def django_redis(target: Target) -> None:
    set_up(target, "django_redis.cache.RedisCache")
    from django.core.cache import cache

    for name in target.rounds():
        use_cache_and_session(name)
        assert 0 < cache.ttl(name) <= 90
        assert cache.persist(name)
        assert cache.expire(name, 9)
        assert name in cache.keys("*")
        assert name in set(cache.iter_keys("*"))
        with cache.lock("stocktaking", timeout=30):
            assert cache.delete_pattern(f"{name}*") >= 1


@flow("django-rq")
def django_rq(target: Target) -> None:
    set_up(target, "django.core.cache.backends.redis.RedisCache")
    import django_rq as library

    with rq_worker(target):
        for _ in target.rounds():
            result = library.enqueue(add, 1, 2).latest_result(timeout=int(PATIENCE_S))
            assert result.return_value == 3
