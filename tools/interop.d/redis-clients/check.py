"""redis-py and libraries that use it. Argument: the sidecar's port."""

import sys
import time

import redis

port = int(sys.argv[1])


def check(protocol):
    client = redis.Redis(port=port, protocol=protocol, decode_responses=True)
    assert client.ping()
    assert client.set("greeting", "hello", ex=60) and client.get("greeting") == "hello"
    assert 58 < client.ttl("greeting") <= 60
    assert client.set("greeting", "x", nx=True) is None
    assert client.get("absent") is None and client.mget("greeting", "absent") == ["hello", None]
    assert client.incr("visits") >= 1 and client.incrbyfloat("weight", 0.1) > 0
    assert client.setrange("greeting", 0, "J") == 5 and client.getrange("greeting", 0, 1) == "Je"
    client.mset({f"many:{number}": number for number in range(100)})
    assert len(set(client.scan_iter("many:*"))) == 100
    assert client.delete(*client.keys("many:*")) == 100
    assert "redis_version" in client.info()

    # Pipelines and transactions.
    with client.pipeline(transaction=False) as pipeline:
        pipeline.set("a", 1).incr("a").get("a").delete("a")
        assert pipeline.execute() == [True, 2, "2", 1]
    with client.pipeline() as pipeline:
        pipeline.set("a", 1).incr("a").rename("a", "b").get("b")
        assert pipeline.execute() == [True, 2, True, "2"]
    client.transaction(lambda it: it.multi() or it.incr("b"), "b")
    assert client.get("b") == "3"

    # The library's lock has three scripts.
    with client.lock("lock", timeout=30) as lock:
        assert not client.lock("lock", timeout=30).acquire(blocking=False)
        lock.extend(10)
        lock.reacquire()
    assert client.get("lock") is None

    with client.pubsub() as changes:
        changes.psubscribe("__keyspace@0__:watched:*")
        assert changes.get_message(timeout=30)["type"] == "psubscribe"
        client.set("watched:1", 1)
        told = changes.get_message(timeout=30)
        assert (told["channel"], told["data"]) == ("__keyspace@0__:watched:1", "set")

    client.delete("visitors")
    assert client.pfadd("visitors", "a", "b", "a") == 1
    assert client.pfcount("visitors") == 2
    assert client.command()["get"]["arity"] == 2
    try:
        client.swapdb(0, 1)
        raise AssertionError("there is no SWAPDB")
    except redis.ResponseError as error:
        assert "use MOVE" in str(error)


for protocol in (2, 3):
    check(protocol)
told = [f"redis-py {redis.__version__}"]

try:
    import django
    from django.conf import settings
    from limits import RateLimitItemPerMinute, storage, strategies
except ImportError:
    pass
else:
    place = {"BACKEND": "django.core.cache.backends.redis.RedisCache", "LOCATION": f"redis://127.0.0.1:{port}"}
    settings.configure(CACHES={"default": place}, SESSION_ENGINE="django.contrib.sessions.backends.cache")
    django.setup()
    from django.contrib.sessions.backends.cache import SessionStore
    from django.core.cache import cache

    cache.set("page", {"title": "a"}, 60)
    cache.set_many({"one": 1, "two": 2}, 60)
    assert cache.get_many(["page", "one", "two"]) == {"page": {"title": "a"}, "one": 1, "two": 2}
    assert cache.incr("one") == 2 and cache.touch("one", 30) and cache.add("one", 5) is False
    session = SessionStore()
    session["user"] = 7
    session.save()
    assert SessionStore(session.session_key)["user"] == 7
    told.append(f"Django {django.__version__}: cache, sessions")

    limiter = strategies.FixedWindowRateLimiter(storage.storage_from_string(f"redis://127.0.0.1:{port}"))
    name = f"user-{time.time()}"
    allowed = [limiter.hit(RateLimitItemPerMinute(3), name) for _ in range(5)]
    assert sum(allowed) == 3, allowed
    told.append("limits")
print(", ".join(told))
