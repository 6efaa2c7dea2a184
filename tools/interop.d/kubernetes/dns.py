"""Emulates the cluster's DNS for headless services. Like CoreDNS, it caches answers, also negative ones."""

import socket
import struct
import time

from control_plane import GATEWAY

CACHE_SECONDS = 2


def records(kubelet):
    """Yields each name with one of its addresses."""
    for (namespace, name), service in kubelet.services.items():
        spec, host = service["spec"], f"{name}.{namespace}.svc.cluster.local"
        for pod in list(kubelet.pods.values()):
            is_selected = pod.namespace == namespace and spec.get("selector", {}).items() <= pod.labels.items()
            if is_selected and pod.address and (pod.is_ready or spec.get("publishNotReadyAddresses")):
                yield host, pod.address
                if pod.spec.get("subdomain") == name:
                    yield f"{pod.spec['hostname']}.{host}", pod.address


def serve(kubelet):
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind((GATEWAY, 53))
    cache = {}
    while True:
        query, client = server.recvfrom(512)
        labels, at = [], 12
        while length := query[at]:
            labels.append(query[at + 1 : at + 1 + length].decode())
            at += 1 + length
        name = ".".join(labels)
        if cache.get(name, (0,))[0] < time.monotonic():
            found = [address for host, address in records(kubelet) if host == name]
            cache[name] = (time.monotonic() + CACHE_SECONDS, found)
        addresses = cache[name][1]
        flags = 0x8180 if addresses else 0x8183  # NOERROR or NXDOMAIN
        answers = addresses if query[at + 1 : at + 3] == b"\0\1" else []  # only A records
        reply = query[:2] + struct.pack("!5H", flags, 1, len(answers), 0, 0) + query[12 : at + 5]
        for address in answers:
            reply += struct.pack("!3HIH", 0xC00C, 1, 1, CACHE_SECONDS, 4) + socket.inet_aton(address)
        server.sendto(reply, client)
