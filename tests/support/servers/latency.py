"""A proxy that delays and counts the requests to a server of this machine."""

import asyncio
import contextlib
import multiprocessing
import re
import socket
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlsplit

_REQUEST = re.compile(rb"(GET|HEAD|PUT|POST|DELETE) /")


@contextlib.contextmanager
def delayed(endpoint: str, seconds: float) -> Iterator[tuple[str, Callable[[], int]]]:
    """Starts a proxy process that delays each request to `endpoint`. Yields its URL and a request-counting function."""
    context = multiprocessing.get_context("spawn")
    count = context.RawValue("q")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        proxy = context.Process(target=_serve, args=(listener, endpoint, seconds, count), daemon=True)
        proxy.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}", lambda: count.value
        finally:
            proxy.kill()


def _serve(listener: socket.socket, endpoint: str, seconds: float, count: Any) -> None:
    """Forwards connections to the local `endpoint` forever, counting each HTTP request and delaying it by `seconds`."""

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Forwards one direction of a connection, counting and delaying each chunk that starts an HTTP request."""
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            while data := await reader.read(1 << 20):
                if _REQUEST.match(data):
                    count.value += 1
                    await asyncio.sleep(seconds)
                writer.write(data)

    async def connect(from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        from_server, to_server = await asyncio.open_connection("127.0.0.1", urlsplit(endpoint).port)
        await asyncio.gather(copy(from_client, to_server), copy(from_server, to_client))

    async def listen() -> None:
        server = await asyncio.start_server(connect, sock=listener)
        await server.serve_forever()

    asyncio.run(listen())
