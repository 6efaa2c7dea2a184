"""The libraries, their pinned packages, and the scenarios for which they have the feature."""

from dataclasses import dataclass

QUEUE = "backlog due large empty"
NODE_QUEUE = f"{QUEUE} retention-age retention-count clean dead-workers bulk bulk-small pause obliterate"
REDIS_PY = "redis==8.2.1"
DJANGO = f"django==5.2.20 {REDIS_PY}"


@dataclass
class Library:
    registry: str
    packages: str
    # Answers the requests of a scenario: see deployment.py.
    client: str
    worker: str = ""
    scenarios: str = "invalidate"
    has_results: bool = True
    # Finished jobs have a TTL, instead of being deleted by a later job.
    expires_history: bool = False
    # Delayed jobs wait in the workers' memory, instead of in the store.
    prefetches_delayed: bool = False
    # A flow's parent runs before its children, instead of after them.
    fans_out: bool = False


LIBRARIES = {
    "celery": Library(
        "pip",
        f"celery==5.7.0 kombu==5.7.0 packaging {REDIS_PY}",
        "python with_celery.py",
        "celery -A with_celery worker -c 2",
        f"{QUEUE} retention-age dead-workers flow",
        expires_history=True,
        prefetches_delayed=True,
    ),
    # Only Sidekiq Pro has batches, pauses a queue, and recovers the jobs of dead workers.
    "sidekiq": Library(
        "system",
        "ruby sidekiq",
        "ruby with_sidekiq.rb",
        "sidekiq -r ./with_sidekiq.rb",
        f"{QUEUE} retention-age retention-count bulk bulk-small",
        has_results=False,
    ),
    # With many parents, each of them reads the status of all others, which is quadratic on any store.
    "rq": Library(
        "pip",
        f"rq==3.1.0 {REDIS_PY}",
        "python with_rq.py",
        "python with_rq.py worker",
        f"{QUEUE} retention-age dead-workers bulk bulk-small flow pause",
        expires_history=True,
        fans_out=True,
    ),
    "dramatiq": Library(
        "pip",
        f"dramatiq==2.2.1 {REDIS_PY}",
        "python with_dramatiq.py",
        "python with_dramatiq.py worker",
        f"{QUEUE} retention-age dead-workers flow",
    ),
    "bullmq": Library(
        "npm",
        "bullmq@6.9.14 ioredis@6.2.0",
        "node with_bullmq.mjs",
        "node with_bullmq.mjs worker",
        f"{NODE_QUEUE} flow",
    ),
    "bull": Library("npm", "bull@4.16.5", "node with_bull.mjs", "node with_bull.mjs worker", NODE_QUEUE),
    # Laravel keeps batches and failed jobs in SQL.
    "laravel": Library(
        "php",
        "Illuminate/Queue/autoload.php Illuminate/Redis/autoload.php Illuminate/Events/autoload.php",
        "php with_laravel.php",
        "php with_laravel.php worker",
        f"{QUEUE} dead-workers bulk bulk-small",
        has_results=False,
    ),
    "cacheops": Library("pip", f"django-cacheops==7.2 {DJANGO}", "python with_cacheops.py"),
    "symfony": Library("php", "Symfony/Component/Cache/autoload.php", "php with_symfony.php"),
    "django-redis": Library("pip", f"django-redis==7.0.0 {DJANGO}", "python with_django_redis.py"),
    "fastapi-cache": Library(
        "pip", f"fastapi-cache2==0.2.2 jinja2==3.1.6 {REDIS_PY}", "python with_fastapi_cache.py"
    ),
}
