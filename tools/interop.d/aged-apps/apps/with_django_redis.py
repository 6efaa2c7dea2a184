import jobs
from django.conf import settings
from django.core.cache import cache

settings.configure(CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": jobs.URL}})
jobs.serve(
    store=lambda names: cache.set_many({f"page:{name}": name for name in names}, timeout=86_400),
    hits=lambda names: len(cache.get_many([f"page:{name}" for name in names])),
    invalidate=lambda: cache.delete_pattern("page:*"),
)
