import asyncio

import jobs
from channels_redis.core import RedisChannelLayer
from channels_redis.pubsub import RedisPubSubChannelLayer


async def main() -> None:
    for kind in (RedisChannelLayer, RedisPubSubChannelLayer):
        sender, receiver = kind(hosts=[jobs.URL]), kind(hosts=[jobs.URL])
        channels = [await receiver.new_channel() for _ in range(2)]
        for channel in channels:
            await receiver.group_add("room", channel)
        for name in jobs.PLAIN[:20]:
            await sender.group_send("room", {"type": "chat", "text": name})
            for channel in channels:
                assert (await receiver.receive(channel))["text"] == name
        await sender.send(channels[0], {"type": "direct"})
        assert await receiver.receive(channels[0]) == {"type": "direct"}
        for channel in channels:
            await receiver.group_discard("room", channel)


asyncio.run(main())
