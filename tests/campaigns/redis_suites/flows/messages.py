from __future__ import annotations

import asyncio

from tests.campaigns.redis_suites.flows import PATIENCE_S, Target, flow


@flow("channels-redis")
def channels_redis(target: Target) -> None:
    from channels_redis.core import RedisChannelLayer
    from channels_redis.pubsub import RedisPubSubChannelLayer

    async def run() -> None:
        layers = [RedisChannelLayer(hosts=[target.url]), RedisPubSubChannelLayer(hosts=[target.url])]
        for name in target.rounds():
            for layer in layers:
                channel = await layer.new_channel()
                await layer.group_add("chat", channel)
                await layer.group_send("chat", {"type": name})
                await layer.send(channel, {"type": "direct"})
                async with asyncio.timeout(PATIENCE_S):
                    assert [(await layer.receive(channel))["type"] for _ in range(2)] == [name, "direct"]
                await layer.group_discard("chat", channel)

    asyncio.run(run())


@flow("kombu")
def kombu(target: Target) -> None:
    from kombu import Connection, Exchange, Queue

    with Connection(target.url) as connection, Connection(target.url) as other:
        orders = Queue("orders", Exchange("orders", type="direct"), routing_key="orders")
        news = [Queue(f"news-{number}", Exchange("news", type="fanout")) for number in range(2)]
        with connection.channel() as channel, other.channel() as consumer_channel:
            queues = [queue(consumer_channel) for queue in (orders, *news)]
            for queue in queues:
                queue.declare()
            producer = connection.Producer(channel)
            for name in target.rounds():
                producer.publish(name, exchange="orders", routing_key="orders", retry=True)
                producer.publish(name, exchange="news", retry=True)
                first = queues[0].get()
                first.requeue()
                for queue in queues:
                    message = queue.get()
                    assert message.payload == name
                    message.ack()
                assert queues[0].get() is None
