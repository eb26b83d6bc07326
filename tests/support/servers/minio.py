"""MinIO, a real S3 server. `make test-buckets` installs it, and names its program in `VARIABLE`."""

import os
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager

VARIABLE = "WORLDREEL_TEST_MINIO"
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "someone",
    "AWS_SECRET_ACCESS_KEY": "something",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextmanager
def serve() -> Iterator[str]:
    """The endpoint of an empty server on a free port of this machine."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = f"127.0.0.1:{free.getsockname()[1]}"
    settings = {
        "MINIO_ROOT_USER": CREDENTIALS["AWS_ACCESS_KEY_ID"],
        "MINIO_ROOT_PASSWORD": CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
    }
    with tempfile.TemporaryDirectory(prefix="worldreel-minio-") as home:
        command = [os.environ[VARIABLE], "server", f"{home}/data", "--quiet", "--address", address]
        with subprocess.Popen(command, env=os.environ | settings | {"HOME": home}) as server:
            try:
                while not _is_ready(address):
                    assert server.poll() is None, "MinIO has ended"
                    time.sleep(0.1)
                yield f"http://{address}"
            finally:
                server.kill()


def _is_ready(address: str) -> bool:
    try:
        urllib.request.urlopen(f"http://{address}/minio/health/cluster").close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False
    return True


def create_bucket(endpoint: str, name: str) -> str:
    """Makes a bucket on this or another S3 server, and returns its address."""
    from pyarrow import fs

    fs.S3FileSystem(
        access_key=CREDENTIALS["AWS_ACCESS_KEY_ID"],
        secret_key=CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
        endpoint_override=endpoint,
        region="us-east-1",
        allow_bucket_creation=True,
    ).create_dir(name)
    return f"s3://{name}"
