"""A minimal client for RESP2 and RESP3."""

import socket
from collections.abc import Sequence
from pathlib import Path

Command = Sequence[bytes]
# The type byte, and the text or the elements.
Reply = tuple[str, "bytes | list[Reply]"]


class Connection:
    def __init__(self, to: Path | int, timeout: float = 60) -> None:
        """Connects to a Unix socket, or to a port on the loopback device."""
        is_path = isinstance(to, Path)
        self.socket = socket.socket(socket.AF_UNIX if is_path else socket.AF_INET)
        self.socket.settimeout(timeout)
        try:
            self.socket.connect(str(to) if is_path else ("127.0.0.1", to))
        except OSError:
            self.socket.close()
            raise
        self.file = self.socket.makefile("rb")

    def close(self) -> None:
        self.file.close()
        self.socket.close()

    def send(self, commands: Sequence[Command]) -> None:
        parts = []
        for command in commands:
            parts.append(b"*%d\r\n" % len(command))
            parts += [b"$%d\r\n%s\r\n" % (len(word), word) for word in command]
        self.socket.sendall(b"".join(parts))

    def read(self) -> Reply:
        line = self.file.readline()
        if not line:
            raise ConnectionError("the server closed the connection")
        kind, text = chr(line[0]), line[1:-2]
        if kind in "$=" and int(text) >= 0:
            return kind, self.file.read(int(text) + 2)[:-2]
        if kind in "*~>%" and int(text) >= 0:
            return kind, [self.read() for _ in range(int(text) * (2 if kind == "%" else 1))]
        return ("null" + kind, b"") if kind in "$*" else (kind, text)

    def read_first_line(self) -> bytes:
        """Reads a whole RESP2 reply, which may be nested too deeply for `read`."""
        first, pending = b"", 1
        while pending:
            line = self.file.readline()
            if not line or line[:1] not in b"+-:$*":
                raise ConnectionError(f"closed connection or malformed reply: {line[:80]!r}")
            first = first or line.rstrip(b"\r\n")
            pending -= 1
            if line.startswith(b"*"):
                pending += max(int(line[1:]), 0)
            elif line.startswith(b"$") and int(line[1:]) >= 0:
                self.file.read(int(line[1:]) + 2)
        return first

    def ask(self, *words: bytes) -> bytes:
        """Returns the first line of the reply to one command."""
        self.send([words])
        return self.read_first_line()
