"""The applications, their packages, and the commands that start them."""

from dataclasses import dataclass
from pathlib import Path

import installer

SOURCES = Path(__file__).resolve().parent / "apps"


@dataclass
class Application:
    registry: str
    packages: str
    # Submits the jobs and checks results, or is the whole application.
    client: str
    worker: str | None = None
    processes: int = 1
    # Sets the number of jobs that a worker runs at a time.
    concurrency_option: str | None = None


APPLICATIONS = {
    "celery": Application(
        "pip",
        "celery[redis]==5.* packaging",
        "python with_celery.py",
        "celery -A with_celery worker -c 4",
        concurrency_option="-c",
    ),
    "rq": Application(
        "pip",
        "rq==3.*",
        "python with_rq.py",
        "rq worker --with-scheduler -w rq.SimpleWorker -c rq_settings",
        processes=2,
    ),
    "dramatiq": Application(
        "pip", "dramatiq[redis]", "python with_dramatiq.py", "dramatiq -p 2 with_dramatiq"
    ),
    "huey": Application(
        "pip", "huey redis", "python with_huey.py", "huey_consumer with_huey.huey -w 4"
    ),
    "arq": Application("pip", "arq", "python with_arq.py", "arq with_arq.WorkerSettings"),
    "sidekiq": Application(
        "system",
        "sidekiq",
        "ruby with_sidekiq.rb",
        "sidekiq -r ./with_sidekiq.rb",
        concurrency_option="-c",
    ),
    "bullmq": Application(
        "npm", "bullmq@6 ioredis@6", "node with_bullmq.mjs", "node with_bullmq.mjs worker"
    ),
    "bull": Application("npm", "bull", "node with_bull.mjs", "node with_bull.mjs worker"),
    "channels": Application("pip", "channels-redis", "python with_channels.py"),
    "django-redis": Application("pip", "django-redis", "python with_django.py"),
    "socket.io": Application(
        "npm", "socket.io socket.io-client @socket.io/redis-adapter ioredis", "node with_socket_io.mjs"
    ),
    "redis-benchmark": Application(
        "system", "redis-benchmark", "redis-benchmark -p {port} {login} --dbnum {database} -q -n {jobs}"
    ),
}

# The queues that can also use Sentinel.
FAILOVER_APPLICATIONS = ["celery", "sidekiq", "rq", "bullmq"]


def install(name: str, directory: Path) -> tuple[Path, dict[str, str]]:
    """Installs an application unless it is there. Returns its directory and its environment."""
    application, home = APPLICATIONS[name], directory / name
    return home, installer.install(application.registry, application.packages, home, SOURCES)
