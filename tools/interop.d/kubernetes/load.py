"""Increments counters in all key sets through a pod's sidecar, and checks every reply."""

import ctypes
import socket
import threading
import time

CLONE_NEWNET = 0x40000000
KEYS = 64
INTERVAL_SECONDS = 0.02
REQUESTS_MAX = 60_000


class Load:
    def __init__(self, pod):
        self.pod, self.requests, self.slowest = pod, 0, 0
        self.is_stopped = False
        self.thread = threading.Thread(target=self.send, daemon=True)
        self.thread.start()

    def send(self):
        with open(f"/run/netns/{self.pod.interface}") as network:
            assert ctypes.CDLL(None).setns(network.fileno(), CLONE_NEWNET) == 0
        sidecar = socket.create_connection(("127.0.0.1", 6379), timeout=60).makefile("rwb", buffering=0)
        while not self.is_stopped and self.requests < REQUESTS_MAX:
            count, key = divmod(self.requests, KEYS)
            started = time.monotonic()
            sidecar.write(f"INCR load:{key}\r\n".encode())
            reply = sidecar.readline().decode().strip()
            assert reply == f":{count + 1}", f"{self.pod.namespace}: request {self.requests} failed: {reply}"
            self.slowest = max(self.slowest, time.monotonic() - started)
            self.requests += 1
            time.sleep(INTERVAL_SECONDS)

    def stop(self):
        self.is_stopped = True
        self.thread.join()
        assert KEYS < self.requests < REQUESTS_MAX, self.requests
        return f"{self.requests} requests, none failed, the slowest took {self.slowest:.2f} s"
