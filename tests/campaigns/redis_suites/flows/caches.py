from __future__ import annotations

import asyncio

from tests.campaigns.redis_suites.flows import HOST, Target, flow


@flow("flask-caching")
def flask_caching(target: Target) -> None:
    from flask import Flask
    from flask_caching import Cache

    app = Flask("shop")
    cache = Cache(app, config={"CACHE_TYPE": "RedisCache", "CACHE_REDIS_URL": target.url})
    cache_misses = []

    @app.route("/<name>")
    @cache.cached(timeout=60)
    def page(name: str) -> str:
        cache_misses.append(name)
        return name

    client = app.test_client()
    for name in target.rounds():
        assert [client.get(f"/{name}").text for _ in range(2)] == [name, name]
        assert cache_misses.count(name) == 1


@flow("dogpile.cache")
def dogpile(target: Target) -> None:
    from dogpile.cache import make_region

    region = make_region().configure(
        "dogpile.cache.redis",
        expiration_time=60,
        arguments={"host": HOST, "port": target.port, "db": target.database, "distributed_lock": True},
    )
    for name in target.rounds():
        assert region.get_or_create(name, lambda: [1, 2]) == [1, 2]
        assert region.get_or_create(name, lambda: [3]) == [1, 2]
        region.set_multi({f"{name}:a": 1, f"{name}:b": 2})
        assert region.get_multi([f"{name}:a", f"{name}:b"]) == [1, 2]
        region.delete(name)
        assert not region.get(name)


@flow("aiocache")
def aiocache(target: Target) -> None:
    from aiocache import RedisCache
    from aiocache.lock import RedLock

    async def run() -> None:
        cache = RedisCache(endpoint=HOST, port=target.port, db=target.database)
        for name in target.rounds():
            await cache.set(name, "1", ttl=60)
            assert await cache.get(name) == "1"
            await cache.multi_set([(f"{name}:a", "1"), (f"{name}:b", "2")])
            assert await cache.multi_get([f"{name}:a", f"{name}:b"]) == ["1", "2"]
            assert await cache.increment(f"{name}:n", 3) == 3
            async with RedLock(cache, name, 30):
                assert await cache.expire(name, 9)
            assert await cache.delete(name) == 1
        await cache.close()

    asyncio.run(run())


@flow("cashews")
def cashews(target: Target) -> None:
    from cashews import cache

    async def run() -> None:
        cache.setup(target.url)
        cache_misses = []

        @cache(ttl="1m", key="user:{name}", tags=["users"])
        async def user(name: str) -> str:
            cache_misses.append(name)
            return name.upper()

        for name in target.rounds():
            assert [await user(name) for _ in range(2)] == [name.upper()] * 2
            await cache.delete_tags("users")
            await user(name)
            assert cache_misses.count(name) == 2
            async with cache.lock(name, expire=30):
                assert await cache.incr(f"{name}:n") == 1
        await cache.close()

    asyncio.run(run())


@flow("fastapi-cache2")
def fastapi_cache(target: Target) -> None:
    from fastapi_cache import FastAPICache
    from fastapi_cache.backends.redis import RedisBackend
    from fastapi_cache.decorator import cache
    from redis.asyncio import Redis

    async def run() -> None:
        redis = Redis(port=target.port, db=target.database)
        FastAPICache.init(RedisBackend(redis), prefix="shop")
        cache_misses = []

        @cache(expire=60)
        async def price(name: str) -> dict[str, int]:
            cache_misses.append(name)
            return {name: 7}

        for name in target.rounds():
            assert [await price(name) for _ in range(2)] == [{name: 7}] * 2
            assert cache_misses.count(name) == 1
        await FastAPICache.clear()
        await redis.aclose()

    asyncio.run(run())
