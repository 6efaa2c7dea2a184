import jobs
from huey import RedisHuey

huey = RedisHuey("tandem", url=jobs.URL)
work = huey.task(retries=1, retry_delay=1)(jobs.work)

if __name__ == "__main__":
    work("retried")
    work.schedule(("scheduled",), delay=1)
    for name in jobs.PLAIN:
        work(name)
    assert work("result").get(blocking=True) == "RESULT"
