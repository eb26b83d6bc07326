"""The secrets of an address reach nothing but the manifest."""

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
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.shared.files import url_secrets, web


class Signed(SimpleHTTPRequestHandler):
    """Serves `/get?id=NAME`, `/get?item=NAME` and `/NAME` to those who have the server's `signature`, or it as their password."""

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
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    monkeypatch.setattr(url_secrets, "_signed", {})
    living.put(tmp_path / "site", a=0, b=1)
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Signed, directory=tmp_path / "site")) as server:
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


def sign(site: ThreadingHTTPServer, listed: Path, signature: str, *names: str, form: str = "s3") -> Path:
    """Lets earlier signatures expire, forgets them as a new process would, and writes a list with the new one."""
    site.signature = signature
    url_secrets._signed.clear()
    web.open_file.cache_clear()
    host = site.address.removeprefix("http://")
    listed.write_text(
        "".join(FORMS[form].format(host=host, name=f"{name}.mp4", secret=signature) + "\n" for name in names)
    )
    return listed


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_a_signature_is_only_in_the_manifest_and_may_be_renewed(
    site: ThreadingHTTPServer, tmp_path: Path, capsys: pytest.CaptureFixture[str], form: str
) -> None:
    made = tmp_path / "made"
    out = made / "out"
    listed = tmp_path / "list.txt"
    assert run_annotate(sign(site, listed, "SECRET/SECRET1", "a", "b", "gone", form=form), out).failed == 1
    ids = living.ids_in_tars(out)
    assert len(ids) == 4
    assert len({clip.source for clip in shards.read_clips(out)}) == 2

    site.signature = "expired"
    run_annotate(listed, out)
    no_work = {} if form == "unknown" else {"start_pool": lambda: pytest.fail("labeled again")}
    assert run_annotate(sign(site, listed, "SECRET2", "a", "b", "gone", form=form), out, **no_work).failed == 1
    assert living.ids_in_tars(out) == ids

    url_secrets._signed.clear()
    export_all(str(out), str(made / "x"), "realestate10k", workers=1)
    publish(str(out), str(made / "set"))
    living.curate(out)
    said = "".join(capsys.readouterr())
    assert "3 videos could not be reached" in said
    assert "cannot be read again" not in said
    assert "SECRET" not in said + worldreel("status", out)
    assert {Path(name).parent.name for name in living.files_with("SECRET", made)} == {"manifest"}


def test_an_unknown_signature_may_be_renewed_before_its_video_was_read(
    site: ThreadingHTTPServer, tmp_path: Path
) -> None:
    out = tmp_path / "out"
    listed = sign(site, tmp_path / "list.txt", "SECRET1", "a", "b", form="unknown")
    listed.write_text("expired".join(listed.read_text().rsplit("SECRET1", 1)))
    assert run_annotate(listed, out).failed == 1
    summary = run_annotate(sign(site, listed, "SECRET2", "a", "b", form="unknown"), out)
    assert (summary.videos, summary.annotated, summary.failed) == (2, 4, 0)


def test_a_list_that_is_refused_is_quoted_without_secrets(tmp_path: Path) -> None:
    for name, text in {"a.csv": "https://me:SECRET@host/a?t=SECRET,x", "b.json": '["https://host/a?t=SECRET"]'}.items():
        (tmp_path / name).write_text(text)
        said = refusal("annotate", tmp_path / name, tmp_path / "out", "--recipe=embedded")
        assert "https://host/a" in said
        assert "SECRET" not in said


def test_a_video_that_is_replaced_or_deleted_on_its_server_is_noticed(
    site: ThreadingHTTPServer, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    out = tmp_path / "out"
    listed = sign(site, tmp_path / "list.txt", "SECRET", "a", "b")
    run_annotate(listed, out)
    before = living.ids_in_tars(out)
    living.put(tmp_path / "site", a=2)
    (tmp_path / "site" / "b.mp4").unlink()
    run_annotate(sign(site, listed, "SECRET", "a", "b"), out)
    said = capsys.readouterr().err
    assert f"1 video changed since labeling ({site.address}/get?id=a.mp4)" in said
    assert f"1 video missing ({site.address}/get?id=b.mp4)" in said
    assert len(before - living.ids_in_tars(out)) == 2


@pytest.mark.parametrize("form", ["s3", "unknown"])
def test_what_an_earlier_release_stored_is_cleaned(site: ThreadingHTTPServer, tmp_path: Path, form: str) -> None:
    out = tmp_path / "out"
    listed = tmp_path / "list.txt"
    made = tmp_path / "made"

    def share() -> None:
        export_all(str(out), str(made / "x"), "realestate10k", workers=1)
        publish(str(out), str(made / "set"))

    with pytest.MonkeyPatch.context() as earlier:
        earlier.setattr(url_secrets, "public", lambda uri: uri)
        run_annotate(sign(site, listed, "SECRET1", "a", "gone", form=form), out)
        living.as_earlier_release(out)
        share()
    assert len(living.files_with("SECRET", made)) >= 4
    ids = living.ids_in_tars(out)
    share()
    assert living.files_with("SECRET", made) == set()
    assert "SECRET" not in json.dumps(shards.read_index(out).select(["source", "reason"]).to_pylist())
    secret = "SECRET2" if form == "s3" else "SECRET1"
    run_annotate(
        sign(site, listed, secret, "a", "gone", form=form), out, start_pool=lambda: pytest.fail("labeled again")
    )
    assert living.ids_in_tars(out) == ids


def test_a_source_that_is_signed_is_named_without_its_secrets(site: ThreadingHTTPServer, tmp_path: Path) -> None:
    site.signature = "SECRET"
    run_annotate(f"{site.address}/a.mp4?X-Amz-Signature=SECRET", tmp_path / "out")
    assert {Path(name).parent.name for name in living.files_with("SECRET", tmp_path / "out")} == {"manifest"}
    said = refusal("annotate", f"{site.address}/gone.mp4?X-Amz-Signature=SECRET", tmp_path / "new", "--recipe=embedded")
    assert said.startswith(f"worldreel: {site.address}/gone.mp4: the server answers 404")


ADDRESS_OPTIONS = {
    "sea_raft": "flow={kind: sea_raft, weights: '%s'}",
    "moge2": "depth={kind: moge2, weights: '%s'}",
    "geometry_crafter": "depth={kind: geometry_crafter, gpus: 0, accept_licence: true, moge_weights: '%s'}",
    "external": "depth={kind: external, command: [driver, '--weights=%s']}",
}


@pytest.mark.parametrize("kind", ADDRESS_OPTIONS)
def test_the_signature_in_an_option_is_not_stored_and_may_be_renewed(tmp_path: Path, kind: str) -> None:
    living.put(tmp_path / "videos", a=0)
    for signature in ("SECRET1", "SECRET2"):
        option = ADDRESS_OPTIONS[kind] % f"http://127.0.0.1:9/model.pt?X-Amz-Signature={signature}"
        recipe = recipes.annotate_recipe(quick.recipe(), [option])
        assert run_annotate(tmp_path / "videos", tmp_path / "out", recipe).annotated == 2
        assert not living.files_with("SECRET", tmp_path / "out")


def test_signed_weights_are_fetched_once_and_named_without_their_secret(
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


def test_a_driver_is_not_given_an_address_that_lost_its_parameters() -> None:
    option = ADDRESS_OPTIONS["external"] % url_secrets.public("http://127.0.0.1:9/get?item=model")
    with pytest.raises(InputError, match=r"give it again with --set depth\.command="):
        recipes.annotate_recipe("embedded", [option])
