"""Signatures and passwords in URLs are stored only in the manifest, and are never printed."""

import base64
import json
import re
import threading
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from huggingface_hub import constants

from tests.support import living
from tests.support.command import refusal, worldreel
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.annotate.networks import weights
from worldreel.pipelines import recipes
from worldreel.pipelines.export.publish.clips import publish
from worldreel.pipelines.export.run import export_all
from worldreel.shared import privacy, shards
from worldreel.shared.errors import InputError
from worldreel.shared.files import url_secrets, web

pytestmark = pytest.mark.slow


class SignedUrlHandler(SimpleHTTPRequestHandler):
    """Serves files only to requests that carry the server's current `signature`, in the URL or as their password."""

    def do_GET(self) -> None:
        login = base64.b64decode(self.headers.get("Authorization", "").removeprefix("Basic ")).decode()
        if f"={self.server.signature}" not in self.path and login != f"me:{self.server.signature}":
            self.send_error(403)
            return
        if name := re.search(r"[?&](?:id|item)=([^&]*)", self.path):
            self.path = f"/{name[1]}"
        super().do_GET()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ThreadingHTTPServer]:
    """Starts a local web server with two videos, which requires signed URLs."""
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(url_secrets, "_signed", {})
    living.put(tmp_path / "site", a=0, b=1)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SignedUrlHandler, directory=tmp_path / "site")) as server:
        server.address = f"http://127.0.0.1:{server.server_port}"
        server.handle_error = lambda *_: None  # a client that wants only the headers hangs up
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
    web.open_file.cache_clear()


FORMS = {
    "s3": "http://{host}/get?id={name}&X-Amz-Credential=KEY{secret}&X-Amz-Signature={secret}",
    "tencent": "http://{host}/{name}?q-ak=KEY{secret}&q-signature={secret}",
    "unknown": "http://{host}/get?item={name}&ticket={secret}",
    "login": "http://me:{secret}@{host}/{name}",
}


def write_signed_list(site: ThreadingHTTPServer, listed: Path, signature: str, *names: str, form: str = "s3") -> Path:
    """Writes a list of video URLs with a new signature, and makes the server reject earlier signatures.

    It also clears the cached signatures and connections, as a new process would.
    """
    site.signature = signature
    url_secrets._signed.clear()
    web.open_file.cache_clear()
    host = site.address.removeprefix("http://")
    listed.write_text(
        "".join(FORMS[form].format(host=host, name=f"{name}.mp4", secret=signature) + "\n" for name in names)
    )
    return listed


@pytest.mark.parametrize("form", FORMS)
def test_url_signature_is_stored_only_in_the_manifest_and_can_be_renewed(
    site: ThreadingHTTPServer, tmp_path: Path, capsys: pytest.CaptureFixture[str], form: str
) -> None:
    outputs = tmp_path / "made"
    dataset_folder = outputs / "out"
    listed = tmp_path / "list.txt"
    assert (
        run_annotate(
            write_signed_list(site, listed, "SECRET/SECRET1", "a", "b", "gone", form=form), dataset_folder
        ).failed
        == 1
    )
    ids = living.ids_in_tars(dataset_folder)
    assert len(ids) == 4
    assert len({clip.source for clip in shards.read_clips(dataset_folder)}) == 2

    site.signature = "expired"
    run_annotate(listed, dataset_folder)
    no_work = {} if form == "unknown" else {"start_pool": lambda: pytest.fail("labeled again")}
    assert (
        run_annotate(
            write_signed_list(site, listed, "SECRET2", "a", "b", "gone", form=form), dataset_folder, **no_work
        ).failed
        == 1
    )
    assert living.ids_in_tars(dataset_folder) == ids

    url_secrets._signed.clear()
    export_all(str(dataset_folder), str(outputs / "x"), "realestate10k", workers=1)
    publish(str(dataset_folder), str(outputs / "set"))
    living.curate(dataset_folder)
    printed = "".join(capsys.readouterr())
    assert "3 videos could not be reached" in printed
    assert "cannot be read again" not in printed
    assert "SECRET" not in printed + worldreel("status", dataset_folder)
    assert {Path(name).parent.name for name in living.files_with("SECRET", outputs)} == {"manifest"}


def test_video_with_an_expired_url_of_unknown_format_is_labeled_once_the_url_is_renewed(
    site: ThreadingHTTPServer, tmp_path: Path
) -> None:
    dataset_folder = tmp_path / "out"
    listed = write_signed_list(site, tmp_path / "list.txt", "SECRET1", "a", "b", form="unknown")
    listed.write_text("expired".join(listed.read_text().rsplit("SECRET1", 1)))
    assert run_annotate(listed, dataset_folder).failed == 1

    summary = run_annotate(write_signed_list(site, listed, "SECRET2", "a", "b", form="unknown"), dataset_folder)
    assert (summary.videos, summary.annotated, summary.failed) == (2, 4, 0)


def test_error_for_an_invalid_video_list_hides_url_secrets(tmp_path: Path) -> None:
    for name, text in {"a.csv": "https://me:SECRET@host/a?t=SECRET,x", "b.json": '["https://host/a?t=SECRET"]'}.items():
        (tmp_path / name).write_text(text)
        printed = refusal("annotate", tmp_path / name, tmp_path / "out", "--recipe=embedded")
        assert "https://host/a" in printed
        assert "SECRET" not in printed


def test_annotate_detects_videos_that_were_changed_or_deleted_on_a_web_server(
    site: ThreadingHTTPServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    dataset_folder = tmp_path / "out"
    listed = write_signed_list(site, tmp_path / "list.txt", "SECRET", "a", "b")
    run_annotate(listed, dataset_folder)
    before = living.ids_in_tars(dataset_folder)

    living.put(tmp_path / "site", a=2)
    (tmp_path / "site" / "b.mp4").unlink()
    run_annotate(write_signed_list(site, listed, "SECRET", "a", "b"), dataset_folder, changed="replace")

    printed = capsys.readouterr().err
    assert f"1 video changed since labeling ({site.address}/get?id=a.mp4)" in printed
    assert f"1 video missing ({site.address}/get?id=b.mp4)" in printed
    assert len(before - living.ids_in_tars(dataset_folder)) == 2


@pytest.mark.parametrize("form", ["s3", "unknown"])
def test_url_secrets_stored_by_an_earlier_release_are_hidden_in_exports_and_the_index(
    site: ThreadingHTTPServer, tmp_path: Path, form: str
) -> None:
    dataset_folder = tmp_path / "out"
    listed = tmp_path / "list.txt"
    outputs = tmp_path / "made"

    def export_and_publish() -> None:
        export_all(str(dataset_folder), str(outputs / "x"), "realestate10k", workers=1)
        publish(str(dataset_folder), str(outputs / "set"))

    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr(url_secrets, "public", lambda uri: uri)
        earlier.setattr(privacy, "public_name", lambda uri: uri)
        run_annotate(write_signed_list(site, listed, "SECRET1", "a", "gone", form=form), dataset_folder)
        living.as_earlier_release(dataset_folder)
        export_and_publish()
    assert len(living.files_with("SECRET", outputs)) >= 4

    ids = living.ids_in_tars(dataset_folder)
    export_and_publish()
    assert living.files_with("SECRET", outputs) == set()
    assert "SECRET" not in json.dumps(shards.read_index(dataset_folder).select(["source", "reason"]).to_pylist())

    # The videos are still recognized, so nothing is labeled again.
    secret = "SECRET2" if form == "s3" else "SECRET1"
    run_annotate(
        write_signed_list(site, listed, secret, "a", "gone", form=form),
        dataset_folder,
        start_pool=lambda: pytest.fail("labeled again"),
    )
    assert living.ids_in_tars(dataset_folder) == ids


def test_only_its_owner_can_read_a_manifest_with_signatures(site: ThreadingHTTPServer, tmp_path: Path) -> None:
    out = tmp_path / "out"
    listed = tmp_path / "list.txt"

    def list_modes(folder: Path) -> list[int]:
        return [path.stat().st_mode & 0o777 for path in (folder / "manifest").glob("*.jsonl")]

    run_annotate(write_signed_list(site, listed, "SECRET1", "a"), out)
    assert list_modes(out) == [0o600]
    run_annotate(write_signed_list(site, listed, "SECRET2", "a"), out)
    assert list_modes(out) == [0o600]

    for path in (out / "manifest").glob("*.jsonl"):
        path.chmod(0o644)  # as earlier releases left it
    run_annotate(listed, out)
    assert list_modes(out) == [0o600]

    run_annotate(tmp_path / "site" / "a.mp4", tmp_path / "local")
    assert list_modes(tmp_path / "local") == [listed.stat().st_mode & 0o777]


def test_signed_source_url_keeps_its_secret_out_of_messages_and_all_files_but_the_manifest(
    site: ThreadingHTTPServer, tmp_path: Path
) -> None:
    site.signature = "SECRET"
    run_annotate(f"{site.address}/a.mp4?X-Amz-Signature=SECRET", tmp_path / "out")
    assert {Path(name).parent.name for name in living.files_with("SECRET", tmp_path / "out")} == {"manifest"}
    printed = refusal(
        "annotate", f"{site.address}/gone.mp4?X-Amz-Signature=SECRET", tmp_path / "new", "--recipe=embedded"
    )
    assert printed.startswith(f"worldreel: {site.address}/gone.mp4: the server answers 404")


ADDRESS_OPTIONS = {
    "sea_raft": "flow={kind: sea_raft, weights: '%s'}",
    "moge2": "depth={kind: moge2, weights: '%s'}",
    "geometry_crafter": "depth={kind: geometry_crafter, gpus: 0, accept_licence: true, moge_weights: '%s'}",
    "external": "depth={kind: external, command: [driver, '--weights=%s']}",
}


@pytest.mark.parametrize("kind", ADDRESS_OPTIONS)
def test_signature_of_a_weights_url_is_not_stored_and_can_change_between_runs(tmp_path: Path, kind: str) -> None:
    living.put(tmp_path / "videos", a=0)
    for signature in ("SECRET1", "SECRET2"):
        option = ADDRESS_OPTIONS[kind] % f"http://127.0.0.1:9/model.pt?X-Amz-Signature={signature}"
        recipe = recipes.annotate_recipe(quick.recipe(), [option])
        assert run_annotate(tmp_path / "videos", tmp_path / "out", recipe).annotated == 2
        assert not living.files_with("SECRET", tmp_path / "out")


def test_weights_from_a_signed_url_are_downloaded_once_and_errors_hide_the_signature(
    site: ThreadingHTTPServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WORLDREEL_WEIGHTS", str(tmp_path / "weights"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    site.signature = "SECRET1"

    def get(query: str) -> Path:
        recipe = recipes.annotate_recipe("embedded", [ADDRESS_OPTIONS["sea_raft"] % f"{site.address}/a.mp4{query}"])
        ((_, _, network),) = weights.needed(recipe)
        return weights.get(network)

    with pytest.raises(InputError, match="signature of a URL is never stored") as refused:
        get("?signature=SECRET0")
    assert "SECRET" not in str(refused.value)

    path = get("?signature=SECRET1")
    assert path.read_bytes() == (tmp_path / "site" / "a.mp4").read_bytes()
    assert get("?signature=SECRET2") == get("") == path


def test_external_model_command_with_a_redacted_url_is_rejected() -> None:
    option = ADDRESS_OPTIONS["external"] % url_secrets.public("http://127.0.0.1:9/get?item=model")
    with pytest.raises(InputError, match=r"give it again with --set depth\.command="):
        recipes.annotate_recipe("embedded", [option])
