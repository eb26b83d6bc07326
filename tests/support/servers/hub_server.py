"""A local fake of the Hugging Face Hub's API for uploads and downloads, served from a folder."""

import base64
import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from http.server import ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from types import MappingProxyType
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from tests.support.servers.http_handler import Handler

REGULAR = (".md", ".py", ".yaml", ".json")
"""Files that are sent within a commit; the others are uploaded through LFS first."""


class Hub(ThreadingHTTPServer):
    """A fake Hugging Face Hub. It keeps repositories in `folder`/KINDs/USER/NAME, and LFS files in `folder`/objects."""

    def __init__(self, folder: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Request)
        self.folder = folder
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.accepts = 1_000_000
        """The number of further LFS uploads that succeed. Later ones fail as if the storage were unreachable."""
        self.private = set[str]()
        """Names of the private repositories."""
        self.lacks_revisions = False
        self.faults: list[int] = []
        """The HTTP statuses with which it answers the next requests to read."""
        (folder / "objects").mkdir(parents=True)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignores errors in requests, because clients may disconnect without notice."""


@contextmanager
def serve(folder: Path) -> Iterator[Hub]:
    """Runs a fake Hugging Face Hub in a background thread for the duration of the block."""
    with Hub(folder) as hub:
        thread = Thread(target=hub.serve_forever, kwargs={"poll_interval": 0.01})
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()


class _Request(Handler):
    protocol_version = "HTTP/1.1"
    server: Hub

    def do_GET(self) -> None:
        """Serves a repository's metadata, file tree or files, unless a failure was injected. It needs no token."""
        path = unquote(urlsplit(self.path).path)
        if self.server.faults:
            self.answer(self.server.faults.pop(0), {"error": "a fault"})
        elif self.server.lacks_revisions:
            self.send(404, b"", {"X-Error-Code": "RevisionNotFound"})
        elif route := re.fullmatch(r"/api/(\w+)/([^/]+/[^/]+)(/revision/[^/]+)?", path):
            if (repository := self.repository(*route.groups()[:2])) is not None:
                siblings = [{"rfilename": file["path"]} for file in self.tree(repository) if file["type"] == "file"]
                facts = {"id": route[2], "sha": self.sha(repository), "private": route[2] in self.server.private}
                self.answer(200, facts | {"siblings": siblings, "tags": []})
        elif route := re.fullmatch(r"/api/(\w+)/([^/]+/[^/]+)/tree/[^/]+/?(.*)", path):
            if (repository := self.repository(*route.groups()[:2])) is not None:
                recursive = parse_qs(urlsplit(self.path).query).get("recursive", [""])[0].lower() == "true"
                self.answer(200, self.tree(repository, route[3], recursive=recursive))
        elif route := re.fullmatch(r"(/datasets)?/([^/]+/[^/]+)/resolve/[^/]+/(.+)", path):
            if (repository := self.repository("datasets" if route[1] else "models", route[2])) is not None:
                self.send_file(repository, route[3])
        else:
            self.answer(404, {"error": f"no {path}"})

    do_HEAD = do_GET

    def do_POST(self) -> None:
        """Serves the Hub's path lookups and, with a valid token, repository creation and commits."""
        body = self.body()
        path = self.path.partition("?")[0]
        if route := re.fullmatch(r"/api/(\w+)/([^/]+/[^/]+)/paths-info/[^/]+", path):
            requested = parse_qs(body.decode())["paths"]
            if (repository := self.repository(*route.groups())) is not None:
                self.answer(200, [file for file in self.tree(repository, recursive=True) if file["path"] in requested])
        elif self.headers.get("Authorization") == "Bearer reader":
            self.answer(403, {"error": "You don't have the rights to create a model or dataset under this namespace"})
        elif self.headers.get("Authorization") != "Bearer secret":
            self.answer(401, {"error": "Invalid username or password."})
        elif path == "/api/repos/create":
            requested = json.loads(body)
            kind = requested.get("type") or "model"
            name = f"{requested['organization']}/{requested['name']}"
            folder = self.server.folder / f"{kind}s" / name
            if not folder.exists() and (requested.get("private") or requested.get("visibility") == "private"):
                self.server.private.add(name)
            folder.mkdir(parents=True, exist_ok=True)
            self.answer(200, {"url": f"{self.server.url}/{'datasets/' * (kind == 'dataset')}{name}"})
        elif path == "/api/validate-yaml":
            self.answer(200, {"errors": [], "warnings": []})
        elif "/preupload/" in path:
            names = [file["path"] for file in json.loads(body)["files"]]
            modes = {name: "regular" if name.endswith(REGULAR) else "lfs" for name in names}
            self.answer(
                200, {"files": [{"path": n, "uploadMode": mode, "shouldIgnore": False} for n, mode in modes.items()]}
            )
        elif path.endswith("/info/lfs/objects/batch"):
            self.answer(200, {"transfer": "basic", "objects": [self.action(o) for o in json.loads(body)["objects"]]})
        else:
            kind, user, name = path.split("/")[2:5]
            self.commit(self.server.folder / kind / user / name, [json.loads(line) for line in body.splitlines()])

    def do_PUT(self) -> None:
        """Stores an uploaded LFS file under its SHA-256, or fails once the server's allowance of uploads is used up."""
        data = self.body()
        assert hashlib.sha256(data).hexdigest() == self.path.rpartition("/")[2]
        self.server.accepts -= 1
        if self.server.accepts < 0:
            self.answer(400, {"error": "the connection to the storage was lost"})
            return
        (self.server.folder / "objects" / self.path.rpartition("/")[2]).write_bytes(data)
        self.answer(200, {})

    def action(self, asked: dict[str, Any]) -> dict[str, Any]:
        """Answers an LFS batch request for one file, with an upload URL unless the file is stored already."""
        if (self.server.folder / "objects" / asked["oid"]).exists():
            return asked
        return asked | {"actions": {"upload": {"href": f"{self.server.url}/objects/{asked['oid']}"}}}

    def commit(self, repository: Path, lines: list[dict[str, Any]]) -> None:
        """Applies a Hub commit's file additions and deletions to the repository's folder, and replies with its hash."""
        for line in lines:
            value = line["value"]
            if line["key"] == "deletedFile":
                (repository / value["path"]).unlink()
            if line["key"] in ("file", "lfsFile"):
                target = repository / value["path"]
                target.parent.mkdir(parents=True, exist_ok=True)
                large = line["key"] == "lfsFile"
                data = (
                    (self.server.folder / "objects" / value["oid"]).read_bytes()
                    if large
                    else base64.b64decode(value["content"])
                )
                target.write_bytes(data)

        page = str(repository.relative_to(self.server.folder)).removeprefix("models/")
        sha = self.sha(repository)
        self.answer(200, {"commitUrl": f"{self.server.url}/{page}/commit/{sha}", "commitOid": sha})

    def repository(self, kind: str, name: str) -> Path | None:
        """Returns a repository's folder. If there is none, it sends a 404 response and returns None."""
        folder = self.server.folder / kind / name
        if folder.is_dir():
            return folder
        self.answer(404, {"error": "Repository not found"}, {"X-Error-Code": "RepoNotFound"})
        return None

    def tree(self, repository: Path, inside: str = "", *, recursive: bool = True) -> list[dict[str, Any]]:
        """Lists the files and folders below the path `inside` of a repository, in the format of the Hub's API."""
        paths = sorted((repository / inside).rglob("*") if recursive else (repository / inside).glob("*"))
        return [
            {"type": "directory", "path": str(path.relative_to(repository)), "oid": "0" * 40, "size": 0}
            if path.is_dir()
            else {
                "type": "file",
                "path": str(path.relative_to(repository)),
                "oid": hashlib.sha1(path.read_bytes()).hexdigest(),
                "size": path.stat().st_size,
            }
            for path in paths
        ]

    def sha(self, repository: Path) -> str:
        return hashlib.sha1(json.dumps(self.tree(repository)).encode()).hexdigest()

    def send_file(self, repository: Path, name: str) -> None:
        """Sends a repository's file, or the requested byte range of it, with the Hub's commit and ETag headers."""
        if not (repository / name).is_file():
            self.answer(404, {"error": "Entry not found"}, {"X-Error-Code": "EntryNotFound"})
            return
        data = (repository / name).read_bytes()
        headers = {"X-Repo-Commit": self.sha(repository), "ETag": f'"{hashlib.sha1(data).hexdigest()}"'}
        if byte_range := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("Range", "")):
            first, last = int(byte_range[1]), min(int(byte_range[2] or len(data)), len(data) - 1)
            headers["Content-Range"] = f"bytes {first}-{last}/{len(data)}"
            self.answer(206, data[first : last + 1], headers)
        else:
            self.answer(200, data, headers)

    def answer(self, status: int, facts: Any, headers: Mapping[str, str] = MappingProxyType({})) -> None:
        self.send(status, facts if isinstance(facts, bytes) else json.dumps(facts).encode(), headers)
