"""A local S3 server that logs every request, and can simulate denied access, lost buckets, overload and delays."""

import http.client
import logging
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_REFUSALS = {
    "denied": ("403 Forbidden", "AccessDenied"),
    "gone": ("404 Not Found", "NoSuchBucket"),
    "busy": ("503 Slow Down", "SlowDown"),
}


class BucketServer:
    """A handle on an in-memory S3 server, through which a test injects failures and inspects the requests."""

    def __init__(self) -> None:
        self.trouble: Callable[[], str] = lambda: ""
        """How the next request fails: denied, gone, busy, slow, or nothing."""
        self.requests: list[str] = []
        """As "GET bucket/key", in the order in which they came."""
        self.environment: dict[str, str] = {}
        """The environment variables with which programs reach it."""

    def create(self, bucket: str) -> str:
        """Makes a bucket and returns its uri."""
        connection = http.client.HTTPConnection(self.environment["AWS_ENDPOINT_URL"].removeprefix("http://"))
        connection.request("PUT", f"/{bucket}")
        connection.getresponse().read()
        return f"s3://{bucket}"


@contextmanager
def serve(address: str = "127.0.0.1") -> Iterator[BucketServer]:
    """Runs an in-memory S3 server in a thread, and yields a handle that lists its requests and can inject failures."""
    from moto.server import create_backend_app
    from werkzeug.serving import make_server

    bucket = BucketServer()
    storage = create_backend_app("s3")  # the server for all services spends half of each request choosing one

    def answer(environ: dict[str, Any], start_response: Callable[..., Any]) -> Any:
        """Logs an S3 request, applies the injected error or delay, and passes it to moto unless it has failed."""
        query = "?" * bool(environ["QUERY_STRING"]) + environ["QUERY_STRING"]
        bucket.requests.append(f"{environ['REQUEST_METHOD']} {environ['PATH_INFO'].lstrip('/')}{query}")
        trouble = bucket.trouble()
        if refusal := _REFUSALS.get(trouble):
            environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
            body = f"<Error><Code>{refusal[1]}</Code></Error>".encode()
            start_response(refusal[0], [("Content-Type", "application/xml"), ("Content-Length", str(len(body)))])
            return [b"" if environ["REQUEST_METHOD"] == "HEAD" else body]
        time.sleep(2.0 if trouble == "slow" else 0.0)
        return storage(environ, start_response)

    logging.getLogger("werkzeug").setLevel(logging.ERROR)  # it would name every request
    server = make_server(address, 0, answer, threaded=True)
    thread = threading.Thread(target=server.serve_forever, args=(0.05,))
    thread.start()
    bucket.environment = {
        "AWS_ENDPOINT_URL": f"http://{address}:{server.port}",
        "AWS_ACCESS_KEY_ID": "someone",
        "AWS_SECRET_ACCESS_KEY": "something",
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    try:
        yield bucket
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


if __name__ == "__main__":  # prints the endpoint, and serves until the process is killed
    with serve() as running_server:
        print(running_server.environment["AWS_ENDPOINT_URL"], flush=True)
        threading.Event().wait()
