"""A local, in-memory fake of Google Cloud Storage, with the part of its JSON API that worldreel's client uses."""

import json
import os
import re
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection
from http.server import ThreadingHTTPServer
from itertools import count
from typing import ClassVar
from urllib.parse import parse_qs, quote, unquote, urlsplit

from tests.support.servers.http_handler import Handler


def plan_failures(statuses: list[int]) -> list[int]:
    """Sets the HTTP status of the server's next answers, where 200 means the normal answer.

    Returns the statuses of the previous plan that no request has used.
    """
    with closing(HTTPConnection(urlsplit(os.environ["STORAGE_EMULATOR_HOST"]).netloc)) as connection:
        connection.request("PLAN", "/", json.dumps(statuses))
        return json.load(connection.getresponse())["unused"]


class Bucket(Handler):
    """The request handler of a fake Google Cloud Storage bucket. Objects and open uploads are class attributes."""

    protocol_version = "HTTP/1.1"
    objects: ClassVar[dict[str, bytes]] = {}
    begun: ClassVar[dict[str, bytes]] = {}
    numbers: ClassVar[Iterator[int]] = count()
    planned_statuses: ClassVar[list[int]] = []
    name = "bucket"

    def parse_request(self) -> bool:
        """Parses an HTTP request, and answers it with the next injected failure, if any.

        Returns whether to handle it.
        """
        if not super().parse_request():
            return False
        if self.command == "PLAN" or not self.planned_statuses:
            return True

        status = self.planned_statuses.pop(0)
        if status != 200:
            self.body()
            self.answer(status, {"error": {"code": status, "message": "planned failure"}})
        return status == 200

    def do_PLAN(self) -> None:
        unused = self.planned_statuses
        Bucket.planned_statuses = json.loads(self.body())
        self.answer(200, {"unused": unused})

    def do_GET(self) -> None:
        """Serves the bucket's metadata, a listing, or an object's content or metadata, depending on the URL."""
        path, query = self.parts()
        key = self.key(path)
        if f"/b/{self.name}" not in path and not path.startswith(f"/{self.name}/"):
            self.answer(404, {"error": {"message": "no such bucket"}})
        elif path.endswith(f"/b/{self.name}"):
            self.answer(200, {"kind": "storage#bucket", "name": self.name, "id": self.name})
        elif path.endswith(f"/b/{self.name}/o"):
            self.answer(200, self.listing(query.get("prefix", ""), query.get("delimiter", "")))
        elif key not in self.objects:
            self.answer(404, {"error": {"code": 404, "message": f"No such object: {key}"}})
        elif query.get("alt") == "media" or path.startswith(f"/{self.name}/"):
            self.download(self.objects[key])
        else:
            self.answer(200, self.facts(key))

    def do_POST(self) -> None:
        """Starts a resumable upload, or stores the object of a multipart upload."""
        path, query = self.parts()
        body = self.body()
        if f"/b/{self.name}/" not in path:
            self.answer(404, {"error": {"code": 404, "message": "The specified bucket does not exist."}})
        elif query["uploadType"] == "resumable":
            upload = f"{next(self.numbers)} {query.get('name') or json.loads(body)['name']}"
            self.begun[upload] = b""
            upload_url = (
                f"http://{self.headers['Host']}/upload/storage/v1/b/{self.name}/o?upload_id={quote(upload, safe='')}"
            )
            self.answer(200, {}, {"Location": upload_url})
        else:
            boundary = re.search(r'boundary="?([^";]+)', self.headers["Content-Type"])[1].encode()  # type: ignore[index]
            metadata, media = (part.split(b"\r\n\r\n", 1)[1][:-2] for part in body.split(b"--" + boundary)[1:3])
            key = query.get("name") or json.loads(metadata)["name"]
            self.objects[key] = media
            self.answer(200, self.facts(key))

    def do_PUT(self) -> None:
        """Appends a chunk to a resumable upload, and stores the object after the last chunk."""
        upload = self.parts()[1]["upload_id"]
        self.begun[upload] += self.body()
        if self.headers.get("Content-Range", "").endswith("/*"):
            received = len(self.begun[upload])
            self.answer(308, {}, {"Range": f"bytes=0-{received - 1}"} if received else {})
        else:
            key = upload.partition(" ")[2]
            self.objects[key] = self.begun.pop(upload)
            self.answer(200, self.facts(key))

    def do_DELETE(self) -> None:
        existed = self.objects.pop(self.key(self.parts()[0]), None) is not None
        self.answer(204 if existed else 404, {})

    def parts(self) -> tuple[str, dict[str, str]]:
        url = urlsplit(self.path)
        return url.path, {name: values[0] for name, values in parse_qs(url.query).items()}

    def key(self, path: str) -> str:
        for start in (f"/storage/v1/b/{self.name}/o/", f"/download/storage/v1/b/{self.name}/o/", f"/{self.name}/"):
            if path.startswith(start):
                return unquote(path.removeprefix(start))
        return ""

    def facts(self, key: str) -> dict[str, object]:
        """Returns an object's metadata in the format of Google Cloud Storage's JSON API."""
        return {
            "kind": "storage#object",
            "name": key,
            "bucket": self.name,
            "size": str(len(self.objects[key])),
            "generation": "1",
            "etag": f"e{hash(self.objects[key])}",
            "updated": "2024-01-01T00:00:00.000Z",
        }

    def listing(self, prefix: str, delimiter: str) -> dict[str, object]:
        """Lists the objects below `prefix`. With a `delimiter`, nested objects are grouped into folder prefixes."""
        keys = sorted(key for key in self.objects if key.startswith(prefix))
        if not delimiter:
            return {"kind": "storage#objects", "items": [self.facts(key) for key in keys]}
        nested = [key for key in keys if delimiter in key[len(prefix) :]]
        folders = {prefix + key[len(prefix) :].partition(delimiter)[0] + delimiter for key in nested}
        items = [self.facts(key) for key in keys if key not in nested or key in folders]
        return {"kind": "storage#objects", "items": items, "prefixes": sorted(folders)}

    def download(self, data: bytes) -> None:
        """Sends the bytes of `data` that the request's Range header asks for, or all of them if it has none."""
        byte_range = re.match(r"bytes=(\d*)-(\d*)", self.headers.get("Range", "bytes=0-"))
        assert byte_range is not None
        first = int(byte_range[1]) if byte_range[1] else max(0, len(data) - int(byte_range[2]))
        last = min(int(byte_range[2]) if byte_range[1] and byte_range[2] else len(data) - 1, len(data) - 1)
        if first > last and data:
            self.answer(416, {})
            return
        part = data[first : last + 1]
        headers = {"Content-Range": f"bytes {first}-{last}/{len(data)}", "x-goog-generation": "1"}
        self.send(206 if part else 200, part, headers)

    def answer(self, status: int, facts: dict[str, object], headers: dict[str, str] = {}) -> None:  # noqa: B006
        self.send(status, json.dumps(facts).encode() if status != 204 else b"", headers)


if __name__ == "__main__":  # a process of its own: pyarrow holds Python's lock while it waits for some answers
    server = ThreadingHTTPServer(("127.0.0.1", 0), Bucket)
    print(server.server_port, flush=True)
    server.serve_forever()
