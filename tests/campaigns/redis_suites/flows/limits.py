from __future__ import annotations

from tests.campaigns.redis_suites.flows import Target, flow


@flow("limits")
def limits(target: Target) -> None:
    from limits import RateLimitItemPerMinute, storage, strategies

    store = storage.storage_from_string(target.url)
    assert store.check()
    limit = RateLimitItemPerMinute(2)
    for name in target.rounds():
        for strategy in (
            strategies.FixedWindowRateLimiter,
            strategies.MovingWindowRateLimiter,
            strategies.SlidingWindowCounterRateLimiter,
        ):
            limiter = strategy(store)
            assert [limiter.hit(limit, name) for _ in range(3)] == [True, True, False]
            assert limiter.get_window_stats(limit, name).remaining == 0
            limiter.clear(limit, name)


@flow("flask-limiter")
def flask_limiter(target: Target) -> None:
    from flask import Flask, request
    from flask_limiter import Limiter

    app = Flask("shop")
    Limiter(lambda: request.path, app=app, storage_uri=target.url, default_limits=["1 per hour"])

    @app.get("/<name>")
    def page(name: str) -> str:
        return name

    client = app.test_client()
    for name in target.rounds():
        assert [client.get(f"/{name}").status_code for _ in range(2)] == [200, 429]


@flow("pyrate-limiter")
def pyrate_limiter(target: Target) -> None:
    from pyrate_limiter import Duration, Limiter, Rate, RedisBucket
    from redis import Redis

    redis = Redis(port=target.port, db=target.database)
    for name in target.rounds():
        limiter = Limiter(RedisBucket.init([Rate(2, Duration.HOUR)], redis, name))
        assert [limiter.try_acquire(name, blocking=False) for _ in range(3)] == [True, True, False]
