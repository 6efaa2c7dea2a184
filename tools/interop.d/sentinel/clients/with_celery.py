import ssl

from application import CA, HAS_TIMEOUTS, HOSTS, PASSWORD, produce, record
from celery import Celery, signals

url = ";".join(f"sentinel://shop:{PASSWORD}@{host}:26379" for host in HOSTS)
tls = {"ssl_ca_certs": CA, "ssl_cert_reqs": ssl.CERT_REQUIRED}
sentinel = {"ssl": True, **tls}
options = {"master_name": "mymaster", "sentinel_kwargs": sentinel}
app = Celery("with_celery", broker=url, backend=url, broker_use_ssl=tls, redis_backend_use_ssl=tls)
if HAS_TIMEOUTS:
    sentinel |= {"socket_timeout": 1, "socket_connect_timeout": 1}
    options |= {"socket_timeout": 3, "socket_connect_timeout": 1, "health_check_interval": 2}
    app.conf.update(redis_socket_timeout=3, redis_socket_connect_timeout=1, result_backend_always_retry=True)
app.conf.update(broker_transport_options=options, result_backend_transport_options=options)


@signals.task_internal_error.connect
def on_unstored_result(exception: Exception, **_: object) -> None:
    record("error", f"{type(exception).__name__} in the worker: {exception}")


@app.task(name="work")
def work(number: int) -> None:
    record("done", number)


@app.task(name="double")
def double(number: int) -> int:
    return 2 * number


if __name__ == "__main__":
    produce(work.delay)
    assert double.delay(21).get(timeout=60) == 42
