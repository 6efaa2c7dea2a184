import jobs
from django.conf import settings
from django.core.cache import cache

settings.configure(
    CACHES={"default": {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": jobs.URL}}
)
values = {f"item:{name}": name for name in jobs.PLAIN}
cache.set_many(values, timeout=600)
assert cache.get_many(values) == values
assert cache.add("hits", 1) and not cache.add("hits", 5) and cache.incr("hits") == 2
assert 0 < cache.ttl("item:0") <= 600 and cache.persist("item:0") and cache.ttl("item:0") is None
with cache.lock("lock"):
    assert not cache.lock("lock").acquire(blocking=False)
assert cache.sadd("tags", "a", "b") == 2 and cache.smembers("tags") == {"a", "b"}
assert sorted(cache.keys("item:*")) == sorted(values)
assert cache.delete_pattern("item:*") == len(values) and cache.get("item:0") is None
