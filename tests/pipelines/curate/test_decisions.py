"""The options and reviews of `curate` persist between runs until the user changes them."""

import json
import shutil
import threading
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support import living
from tests.support.command import KNOWN_FOCAL, TINY, refusal, terminal_output, worldreel
from tests.support.curation import row, selected, write
from tests.support.networks.text_models import chat_server
from tests.support.servers.http_handler import Handler
from worldreel.curate.verdicts import reviews
from worldreel.pipelines.curate import decisions
from worldreel.shared import shards
from worldreel.shared.files import url_secrets, web

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    rows = [row("a"), row("b"), row("private", licence="CC-BY-NC-4.0"), row("bad", score_rigid_flow_px=9.0)]
    return write(tmp_path / "out", rows)


def curate_and_list_kept(out: str, *arguments: str) -> set[str]:
    worldreel("curate", out, "--set=report.clips=0", *arguments)
    return {name for name, clip in selected(out).items() if clip["keep"]}


def review(**marks: str | list[str] | None) -> str:
    Path("reviews.json").write_text(json.dumps(marks))
    return "--reviews=reviews.json"


def test_curate_reuses_the_previous_options_until_the_user_revokes_them(out: str) -> None:
    assert curate_and_list_kept(out, "--set=licences.commercial_ok=true") == {"a", "b"}
    worldreel("curate", out, "--dry-run", "--fresh")
    assert curate_and_list_kept(out) == {"a", "b"}
    (note,) = decisions.resolve(out, None, [], None).notes
    assert "Using the options of the previous run (licences.commercial_ok=true" in note

    replaced, lasting = decisions.resolve(out, "default", [], None).notes
    assert replaced.endswith("replaces these options of the previous run: report.clips=0.")
    assert lasting.endswith("still apply: licences.commercial_ok=true.")
    assert curate_and_list_kept(out, "--recipe=default") == {"a", "b"}
    assert curate_and_list_kept(out, "--fresh") == {"a", "b", "private"}


def test_manual_reviews_persist_after_their_file_is_deleted_or_the_recipe_changes(
    out: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert curate_and_list_kept(out, review(a="drop", bad="keep")) == {"b", "private", "bad"}
    assert curate_and_list_kept(out, review(b="wrong depth")) == {"private", "bad"}

    Path("reviews.json").unlink()
    assert "reviews.json" in refusal("curate", out, "--reviews=reviews.json")

    monkeypatch.chdir(out)
    review(private="drop")  # another file of the same name
    assert "reviews of 3 clips" in decisions.resolve(out, None, [], None).notes[-1]
    for arguments in ([], ["--recipe=selection.yaml"], ["--recipe=default"]):
        assert curate_and_list_kept(out, *arguments) == {"private", "bad"}


@pytest.mark.parametrize("revoke", ["--fresh", "--set=reviews=null"])
def test_manual_reviews_can_be_revoked_singly_or_all_at_once(out: str, revoke: str) -> None:
    curate_and_list_kept(out, review(a="drop", b="drop", bad="keep"))
    assert curate_and_list_kept(out, review(a=None, bad="none")) == {"a", "private"}
    assert curate_and_list_kept(out, revoke) == curate_and_list_kept(out) == {"a", "b", "private"}


def remember_reviews_file(out: str) -> None:
    """Adds the file of reviews to the saved options, as earlier releases did."""
    with Path(out, "selection.yaml").open("a") as options:
        options.write(f"reviews: {Path('reviews.json').absolute()}\n")


@pytest.mark.parametrize("is_old", [False, True])
def test_a_file_of_reviews_is_applied_once(out: str, is_old: bool) -> None:
    assert curate_and_list_kept(out, review(a="drop")) == {"b", "private"}
    assert "reviews" not in Path(out, "selection.yaml").read_text()
    if is_old:
        remember_reviews_file(out)

    review(a="none", b="drop")
    assert curate_and_list_kept(out) == {"b", "private"}
    assert curate_and_list_kept(out, "--set=reviews=reviews.json") == {"a", "private"}


def test_the_reviews_file_of_a_recipe_undoes_no_later_drop_and_may_be_deleted(out: str) -> None:
    Path("mine.yaml").write_text("reviews: mine.json")
    assert "mine.json" in refusal("curate", out, "--recipe=mine.yaml")
    Path("mine.json").write_text('{"a": "keep", "b": "drop"}')
    assert curate_and_list_kept(out, "--recipe=mine.yaml") == {"a", "private"}
    assert curate_and_list_kept(out, review(a="drop")) == curate_and_list_kept(out, "--recipe=mine.yaml") == {"private"}

    Path("mine.json").unlink()
    assert curate_and_list_kept(out, "--recipe=mine.yaml") == {"private"}


def test_a_recipe_applies_the_changed_file_that_an_earlier_release_remembered(out: str) -> None:
    curate_and_list_kept(out, review(a="drop"))
    remember_reviews_file(out)
    assert "no longer reads" in terminal_output("curate", out, "--dry-run")

    review(a="drop", b="drop")
    Path("mine.yaml").write_text("reviews: reviews.json")
    assert curate_and_list_kept(out, "--recipe=mine.yaml") == {"private"}
    assert "no longer reads" not in terminal_output("curate", out, "--dry-run")


def test_not_a_copy_lasts_until_the_reviews_are_forgotten(tmp_path: Path) -> None:
    out = write(tmp_path, [row("large", phash=1, height=480), row("small", phash=1)])
    assert "is no clip" in refusal("curate", out, "--not-a-copy=typo")
    worldreel("curate", out, "--not-a-copy=small", "--dry-run")
    assert curate_and_list_kept(out) == {"large"}
    assert curate_and_list_kept(out, "--not-a-copy=small") == curate_and_list_kept(out) == {"large", "small"}
    assert curate_and_list_kept(out, "--set=reviews=null") == {"large"}


def test_reviews_of_an_earlier_release_are_recovered_from_its_selection(
    out: str, caplog: pytest.LogCaptureFixture
) -> None:
    curate_and_list_kept(out, review(a="wrong mask"))
    remember_reviews_file(out)
    Path(out, reviews.STORED).unlink()
    Path(out, reviews.RECORD).unlink()
    Path("reviews.json").unlink()
    decisions.resolve(out, None, [], None)
    assert "must be given again" in caplog.text
    assert curate_and_list_kept(out) == {"b", "private"}


@pytest.mark.parametrize("text", ["", "keep: [", "keep: never"])
def test_curate_rejects_damaged_saved_options_and_suggests_fresh(out: str, text: str) -> None:
    curate_and_list_kept(out)
    Path(out, "selection.yaml").write_text(text)
    assert "--fresh" in refusal("curate", out)
    assert (
        curate_and_list_kept(out, "--fresh") == curate_and_list_kept(out, "--recipe=default") == {"a", "b", "private"}
    )


class Signed(Handler):
    """Serves a list that keeps the clip a, and a review that drops b, only to those who have the signature."""

    def do_GET(self) -> None:
        data = b'{"b": "drop"}' if ".json" in self.path else b"a\n"
        if "SECRET" in self.path:
            self.send(206, data, {"Content-Range": f"bytes 0-{len(data) - 1}/{len(data)}"})
        else:
            self.send(403, b"", {})


def test_curate_does_not_store_the_signatures_of_signed_urls(out: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), Signed) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        address = f"http://127.0.0.1:{server.server_port}/%s?signature=SECRET"

        assert curate_and_list_kept(
            out, f"--set=keep_list={address % 'list.txt'}", f"--reviews={address % 'marks.json'}"
        ) == {"a"}
        assert not [path for path in Path(out).rglob("*") if path.is_file() and b"SECRET" in path.read_bytes()]

        monkeypatch.setattr(url_secrets, "_signed", {})  # as in a new process
        web.open_file.cache_clear()
        assert "--set keep_list=" in refusal("curate", out)
        assert curate_and_list_kept(out, "--set=keep_list=null") == {"a", "private"}
        server.shutdown()
    web.open_file.cache_clear()


def test_curate_warns_about_an_obsolete_threshold(out: str, caplog: pytest.LogCaptureFixture) -> None:
    Path(out, "selection.yaml").write_text("checks: {network_depth: {depth_agreement: {fail_below: 0.6}}}")
    decisions.resolve(out, None, [], None)
    assert "without effect since: checks.network_depth.depth_agreement" in caplog.text


@pytest.mark.parametrize("listed", ["clip_id", "source"])
@pytest.mark.parametrize("removed", ["clip_id", "source"])
def test_drop_list_may_name_clips_that_were_since_removed_from_the_dataset(
    listed: str, removed: str, annotated: Path, tmp_path: Path
) -> None:
    folder = shutil.copytree(annotated / "data", tmp_path / "out")
    clips = [clip for clip in shards.read_index(folder).to_pylist() if clip["source"].endswith("good.mp4")]
    write(folder, [row("other")])
    drop_list = tmp_path / "drop.txt"
    drop_list.write_text("\n".join(Path(clip[listed]).name for clip in clips))
    before = curate_and_list_kept(str(folder), f"--set=drop_list={drop_list}")
    worldreel("remove", folder, *{clip[removed] for clip in clips})

    assert "does not have" not in terminal_output("curate", folder)
    assert curate_and_list_kept(str(folder)) == before
    drop_list.write_text("misspelled.mp4")
    assert "misspelled.mp4" in refusal("curate", folder)


def test_keep_outlasts_another_codec_and_caption_but_not_other_labels(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def keeps_mark(*options: str) -> bool:
        before = shards.read_index("out")["work_key"]
        worldreel("annotate", "videos", "out", "--inline", "--redo", *(f"--set={option}" for option in options))
        assert shards.read_index("out")["work_key"] != before
        living.curate("out")
        return bool(reviews.read_stored("out").marks)

    monkeypatch.chdir(tmp_path)
    living.put("videos", a=0)
    worldreel("annotate", "videos", "out", "--inline", "--recipe=embedded", *TINY, "--set=cut.fps=8", KNOWN_FOCAL)
    review(**dict.fromkeys(shards.read_index("out")["clip_id"].to_pylist(), "keep"))
    living.curate("out", reviews="reviews.json")

    with chat_server() as server:
        assert keeps_mark(*server.options)
        assert keeps_mark("store.codec=plain")
        assert not keeps_mark("motion.max_speed_ratio=3")


def test_curate_names_each_review_that_it_takes_back(out: str) -> None:
    curate_and_list_kept(out, review(a=["wrong camera", "wrong mask"], b="drop", bad="keep"))
    assert "back" not in terminal_output("curate", out, "--dry-run", review(private="drop", a="wrong depth"))

    printed = terminal_output("curate", out, review(a="none", bad="drop"))
    assert "a: `wrong camera` and `wrong mask`" in printed
    assert "bad: `keep`" in printed
    assert "b: `drop`" not in printed

    for revoke in ("--fresh", "--set=reviews=null"):
        assert "b: `drop`" in terminal_output("curate", out, "--dry-run", revoke)
    Path(out, reviews.STORED).write_text('{"bad": "drop"}')
    assert "b: `drop`" in terminal_output("curate", out)
    assert "b: `drop`" not in terminal_output("curate", out)


@pytest.mark.parametrize("how", ["fresh", "null", "file"])
def test_a_mark_that_only_the_file_of_marks_has_is_named_too(out: str, how: str) -> None:
    curate_and_list_kept(out, review(b="drop"))
    Path(out, reviews.STORED).write_text('{"a": "wrong mask", "b": "drop"}')
    option = {"fresh": "--fresh", "null": "--set=reviews=null", "file": review(a="none")}[how]
    assert "a: `wrong mask`" in terminal_output("curate", out, "--set=report.clips=0", option)


def test_a_refused_run_claims_to_take_back_no_mark(out: str, caplog: pytest.LogCaptureFixture) -> None:
    curate_and_list_kept(out, review(a="drop"))

    assert "typo" in refusal("curate", out, review(a="none", typo="drop"))
    assert "back marks" not in caplog.text


@pytest.mark.parametrize("text", ["[]", '{"advice": null}', '{"adv'])
def test_a_damaged_summary_records_no_advice(out: str, text: str) -> None:
    write(Path(out), [row("ceiling", score_ground_cue=-0.9)], names="y")
    curate_and_list_kept(out)
    Path(out, "report", "summary.json").write_text(text)

    assert "checks.ground=null" in terminal_output("curate", out, "--dry-run")


def test_a_damaged_file_of_marks_can_be_forgotten(out: str) -> None:
    Path(out, reviews.STORED).write_text("{")
    assert not decisions.resolve(out, None, [], None, fresh=True).marks.marks
