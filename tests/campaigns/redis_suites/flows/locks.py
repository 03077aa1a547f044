from __future__ import annotations

from tests.campaigns.redis_suites.flows import HOST, Target, flow


@flow("redis-lock")
def redis_py_lock(target: Target) -> None:
    from redis import Redis

    redis = Redis(port=target.port, db=target.database)
    for name in target.rounds():
        with redis.lock(name, timeout=30) as lock:
            assert lock.owned()
            assert not redis.lock(name).acquire(blocking=False)
            assert lock.extend(30)
            assert lock.reacquire()
        assert not lock.locked()


@flow("python-redis-lock")
def python_redis_lock(target: Target) -> None:
    from redis import Redis
    from redis_lock import Lock

    redis = Redis(port=target.port, db=target.database)
    for name in target.rounds():
        with Lock(redis, name, expire=30, auto_renewal=True):
            assert not Lock(redis, name).acquire(blocking=False)
        lock = Lock(redis, name, expire=30)
        assert lock.acquire(timeout=10)
        lock.extend(60)
        lock.release()


@flow("redlock-py")
def redlock(target: Target) -> None:
    from redlock import Redlock

    locks = Redlock([{"host": HOST, "port": target.port, "db": target.database}])
    for name in target.rounds():
        lock = locks.lock(name, 30_000)
        assert lock
        assert not Redlock([{"host": HOST, "port": target.port, "db": target.database}], retry_count=1).lock(name, 9)
        locks.unlock(lock)
