"""A member of the echo: what has arrived is written to a file, flushed once, and sent back."""

from __future__ import annotations

import os
import selectors
import socket
import sys
from contextlib import suppress
from pathlib import Path

RECEIVE_BYTES = 1 << 18


def main(directory: str) -> None:
    """Serve for ever. The port goes to the file ``port`` of the directory."""
    file = Path(directory, "data").open("wb", buffering=0)  # noqa: SIM115 - open for ever
    listener = socket.create_server(("127.0.0.1", 0))
    Path(directory, "port.new").write_text(str(listener.getsockname()[1]))
    Path(directory, "port.new").rename(Path(directory, "port"))
    selector = selectors.DefaultSelector()
    selector.register(listener, selectors.EVENT_READ)
    writers: dict[socket.socket, bool] = {}  # a client only writes, or only reads
    while True:
        answers: list[tuple[socket.socket, bytes]] = []
        for key, _ in selector.select():
            if key.fileobj is listener:
                connection, _ = listener.accept()
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(connection, selectors.EVENT_READ)
                continue
            connection = key.fileobj  # type: ignore[assignment]
            try:
                data = connection.recv(RECEIVE_BYTES)
            except ConnectionError:
                data = b""
            if data:
                writers.setdefault(connection, data[:1] == b"w")
                answers.append((connection, data))
            else:
                selector.unregister(connection)
                writers.pop(connection, None)
                connection.close()
        if to_disk := b"".join(data for connection, data in answers if writers[connection]):
            file.write(to_disk)
            os.fdatasync(file.fileno())
        for connection, data in answers:
            # A client waits only for a majority, so it may have left before this member replies.
            with suppress(ConnectionError):
                connection.sendall(data)


if __name__ == "__main__":
    main(sys.argv[1])
