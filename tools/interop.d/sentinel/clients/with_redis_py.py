from application import CA, HAS_TIMEOUTS, HOSTS, PASSWORD, produce, record

from redis import Sentinel

tls = {"ssl": True, "ssl_ca_certs": CA}
sentinel = Sentinel(
    [(host, 26379) for host in HOSTS],
    sentinel_kwargs=tls | ({"socket_timeout": 1, "socket_connect_timeout": 1} if HAS_TIMEOUTS else {}),
)
timeouts = {"socket_timeout": 3, "socket_connect_timeout": 1} if HAS_TIMEOUTS else {}
client = sentinel.master_for("mymaster", username="shop", password=PASSWORD, **tls, **timeouts)

produce(lambda number: client.rpush("redis-py", number))
for stored in client.lrange("redis-py", 0, -1):
    record("done", int(stored))
