"""A counter in Python while a server is killed: prints how many increments were acknowledged.

Arguments: the sidecar's port, a file that appears when the server is dead.
"""

import pathlib
import sys
import threading

import redis

port, killed = int(sys.argv[1]), pathlib.Path(sys.argv[2])
acknowledged = []


def count():
    client = redis.Redis(port=port, socket_timeout=60)
    done, left = 0, 200
    # Continue after the kill, so that the failover happens during the run.
    while left > 0:
        client.incr("counter")
        done += 1
        left -= killed.exists()
    acknowledged.append(done)


threads = [threading.Thread(target=count) for _ in range(8)]
for thread in threads:
    thread.start()
for thread in threads:
    thread.join()
assert len(acknowledged) == len(threads), "a client saw an error"
found = int(redis.Redis(port=port).get("counter"))
assert found == sum(acknowledged), f"{found} is stored, {sum(acknowledged)} were acknowledged"
print(f"{found} increments by {len(threads)} clients, none lost, none twice, no error")
