"""TCP proxies on the loopback that delay or stall the traffic to etcd and between its members.

A stalled link keeps its data and delivers it when the partition heals, as TCP retransmission does.
So etcd also receives requests long after their sender has given up.
"""

import asyncio
import re
import threading
import time
from contextlib import suppress

# etcd names the sender in the first request of a peer connection.
SENDER = re.compile(rb"(?i)\r\nX-PeerURLs: http://127\.0\.0\.1:(\d+)")


class Network:
    """Nodes are process names. Assign `isolated` and `delays` to inject faults."""

    def __init__(self) -> None:
        self.isolated: frozenset[str] = frozenset()
        # One-way latency in seconds, by kind of link: "client" or "peer".
        self.delays: dict[str, float] = {}
        self.targets: dict[int, str] = {}
        self.connections: dict[asyncio.StreamWriter, str] = {}
        self.servers: list[asyncio.Server] = []
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()

    def add(self, port: int, target: str, target_port: int, source: str | None = None) -> None:
        """Forwards `port` to `target`. Without a `source` it is a link between etcd members."""
        self.targets[port] = target
        kind = "client" if source else "peer"

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            self.connections[writer] = kind
            with suppress(OSError):
                first = await reader.read(1 << 16)
                sender = SENDER.search(first)
                ends = {target, source or (self.targets[int(sender[1])] if sender else target)}
                back, forth = await asyncio.open_connection("127.0.0.1", target_port)
                await asyncio.gather(
                    self.forward(kind, ends, first, reader, forth),
                    self.forward(kind, ends, b"", back, writer),
                )
            writer.close()
            del self.connections[writer]

        started = asyncio.start_server(serve, "127.0.0.1", port)
        self.servers.append(asyncio.run_coroutine_threadsafe(started, self.loop).result())

    def reset_client_connections(self) -> None:
        """Forces new TLS handshakes."""

        async def reset() -> None:
            for writer, kind in self.connections.items():
                if kind == "client":
                    writer.transport.abort()

        asyncio.run_coroutine_threadsafe(reset(), self.loop).result()

    async def forward(
        self,
        kind: str,
        ends: set[str],
        first: bytes,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        # Chunks with their due times. An empty chunk is the end of the stream.
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=256)

        async def receive() -> None:
            chunk = first
            with suppress(OSError):
                while chunk or (chunk := await reader.read(1 << 16)):
                    await queue.put((time.monotonic() + self.delays.get(kind, 0), chunk))
                    chunk = b""
            await queue.put((0, b""))

        receiver = asyncio.create_task(receive())
        with suppress(OSError):
            while True:
                due, chunk = await queue.get()
                await asyncio.sleep(due - time.monotonic())
                while ends & self.isolated:
                    await asyncio.sleep(0.1)
                if not chunk:
                    break
                writer.write(chunk)
                await writer.drain()
        receiver.cancel()
        writer.close()
