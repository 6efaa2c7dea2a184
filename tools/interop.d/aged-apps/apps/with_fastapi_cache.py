import asyncio

import jobs
from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from redis.asyncio import BlockingConnectionPool, Redis

pool = BlockingConnectionPool.from_url(jobs.URL, max_connections=8, timeout=None)
backend = RedisBackend(Redis(connection_pool=pool))
FastAPICache.init(backend, prefix="shop")


async def store(names: list[str]) -> None:
    await asyncio.gather(*(backend.set(f"shop:page:{it}", it.encode(), expire=86_400) for it in names))


async def hits(names: list[str]) -> int:
    values = await asyncio.gather(*(backend.get(f"shop:page:{it}") for it in names))
    return len(values) - values.count(None)


with asyncio.Runner() as runner:
    jobs.serve(
        store=lambda names: runner.run(store(names)),
        hits=lambda names: runner.run(hits(names)),
        invalidate=lambda: runner.run(FastAPICache.clear(namespace="page")),
    )
