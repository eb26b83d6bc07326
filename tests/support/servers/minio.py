"""MinIO, a real S3 server. `make test-buckets` installs it, and names its program in `VARIABLE`."""

import os
import re
import socket
import subprocess
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

VARIABLE = "WORLDREEL_TEST_MINIO"
CREDENTIALS = {
    "AWS_ACCESS_KEY_ID": "someone",
    "AWS_SECRET_ACCESS_KEY": "something",
    "AWS_EC2_METADATA_DISABLED": "true",
}


@contextmanager
def serve(host: str = "127.0.0.1") -> Iterator[str]:
    """Runs an empty MinIO server on a free local port, and yields its endpoint once it is ready."""
    with socket.create_server((host, 0)) as free:
        address = f"{host}:{free.getsockname()[1]}"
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
    """Returns whether the MinIO server at `address` passes its health check."""
    try:
        urllib.request.urlopen(f"http://{address}/minio/health/cluster").close()
    except urllib.error.HTTPError as error:
        error.close()
        return False
    except OSError:
        return False
    return True


def create_bucket(endpoint: str, name: str) -> str:
    """Creates a bucket on the S3 test server at `endpoint`, and returns its URI."""
    from pyarrow import fs

    fs.S3FileSystem(
        access_key=CREDENTIALS["AWS_ACCESS_KEY_ID"],
        secret_key=CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
        endpoint_override=endpoint,
        region="us-east-1",
        allow_bucket_creation=True,
    ).create_dir(name)
    return f"s3://{name}"


def limited_key(endpoint: str, bucket: str, seconds: int = 3600) -> dict[str, str]:
    """Returns the environment variables of new temporary S3 credentials with the manual's access policy.

    They expire after `seconds`, which must be at least 900.
    """
    import boto3

    manual = (Path(__file__).parents[3] / "docs" / "buckets.md").read_text()
    (policy,) = re.findall(r"```json\n(.*?)```", manual, re.DOTALL)

    service = boto3.client(
        "sts",
        endpoint_url=endpoint,
        region_name="us-east-1",
        aws_access_key_id=CREDENTIALS["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=CREDENTIALS["AWS_SECRET_ACCESS_KEY"],
    )
    key = service.assume_role(
        RoleArn="arn:minio:iam:::role/unused",
        RoleSessionName="limited",
        Policy=policy.replace(":::bucket", f":::{bucket.removeprefix('s3://')}"),
        DurationSeconds=seconds,
    )["Credentials"]
    service.close()
    return {
        "AWS_ACCESS_KEY_ID": key["AccessKeyId"],
        "AWS_SECRET_ACCESS_KEY": key["SecretAccessKey"],
        "AWS_SESSION_TOKEN": key["SessionToken"],
    }
