import asyncio

import jobs
from arq import Retry, create_pool
from arq.connections import RedisSettings


async def work(_context: object, name: str) -> str:
    try:
        return jobs.work(name)
    except ValueError:
        raise Retry(defer=1) from None


class WorkerSettings:
    functions = (work,)
    redis_settings = RedisSettings.from_dsn(jobs.URL)


async def main() -> None:
    pool = await create_pool(WorkerSettings.redis_settings)
    await pool.enqueue_job("work", "retried")
    await pool.enqueue_job("work", "scheduled", _defer_by=1)
    for name in jobs.PLAIN:
        await pool.enqueue_job("work", name)
    job = await pool.enqueue_job("work", "result")
    assert job is not None and await job.result() == "RESULT"


if __name__ == "__main__":
    asyncio.run(main())
