"""Flows for redis-py itself, and for libraries that map Redis keys to Python objects."""

from __future__ import annotations

import asyncio

from tests.campaigns.redis_suites.flows import HOST, PATIENCE_S, Target, flow


@flow("redis")
def redis_py(target: Target) -> None:
    from redis import Redis
    from redis.client import Pipeline

    redis = Redis(port=target.port, db=target.database, decode_responses=True, health_check_interval=1)

    def sell_one(pipeline: Pipeline) -> None:
        stock = int(pipeline.hget("cup", "stock"))
        pipeline.multi()
        pipeline.hset("cup", "stock", stock - 1)
        pipeline.rpush("sold", stock)

    for name in target.rounds():
        redis.hset("cup", mapping={"name": "Cup", "stock": 5})
        redis.transaction(sell_one, "cup")
        assert redis.hgetall("cup") == {"name": "Cup", "stock": "4"}
        assert redis.lpop("sold") == "5"
        redis.set(name, "x", ex=60)
        assert name in set(redis.scan_iter("round-*"))
        assert redis.incr("visits") == target.count + 1


@flow("redis-asyncio")
def redis_asyncio(target: Target) -> None:
    from redis.asyncio import Redis

    async def run() -> None:
        async with Redis(port=target.port, db=target.database) as redis, redis.pubsub() as subscriber:
            await subscriber.subscribe("news")
            for name in target.rounds():
                async with redis.pipeline(transaction=False) as pipeline:
                    for number in range(100):
                        pipeline.set(f"{name}:{number}", number)
                    assert all(await pipeline.execute())
                async with redis.pipeline(transaction=True) as pipeline:
                    replies = await pipeline.incrby("total", 5).get(f"{name}:7").delete(f"{name}:7").execute()
                assert replies == [5 * (target.count + 1), b"7", 1]
                await redis.publish("news", name)
                assert await next_message(subscriber) == name.encode()

    async def next_message(subscriber: object) -> bytes:
        async with asyncio.timeout(PATIENCE_S):
            async for message in subscriber.listen():  # type: ignore[attr-defined]
                if message["type"] == "message":
                    return bytes(message["data"])
        raise EOFError

    asyncio.run(run())


@flow("walrus")
def walrus(target: Target) -> None:
    from walrus import Database, IntegerField, Model, TextField

    database = Database(host=HOST, port=target.port, db=target.database)

    class Person(Model):  # type: ignore[misc]
        __database__ = database
        name = TextField(primary_key=True)
        born = IntegerField(index=True)

    cache = database.cache()
    limit = database.rate_limit("calls", limit=2, per=60)
    for name in target.rounds():
        people = database.ZSet(f"{name}:people")
        people.add({"Ada": 1815, "Alan": 1912})
        assert [member for member, _ in people.range_by_score(1900, 2000, with_scores=True)] == [b"Alan"]
        Person.create(name=f"{name}:Ada", born=1815)
        Person.create(name=f"{name}:Alan", born=1912)
        assert f"{name}:Alan" in [person.name for person in Person.query(Person.born > 1900)]
        cache.set(name, 7, timeout=60)
        assert cache.get(name) == 7
        assert [limit.limit(name) for _ in range(3)] == [False, False, True]
        with database.lock("walrus", ttl=10_000):
            assert len(database.List(f"{name}:list")) == 0


@flow("pottery")
def pottery(target: Target) -> None:
    from pottery import NextID, RedisCounter, RedisDict, Redlock
    from redis import Redis

    redis = Redis(port=target.port, db=target.database)
    ids = NextID(key="invoices", masters={redis})
    previous = 0
    for name in target.rounds():
        person = RedisDict({"name": "Ada"}, redis=redis, key=f"{name}:person")
        person["born"] = 1815
        assert person == {"name": "Ada", "born": 1815}
        letters = RedisCounter("abracadabra", redis=redis, key=f"{name}:letters")
        assert letters.most_common(1) == [("a", 5)]
        with Redlock(key=name, masters={redis}, auto_release_time=30):
            number = next(ids)
        assert number > previous
        previous = number
