"""What `worldreel publish` writes into a folder. How others load it: test_hub.py."""

import io
import json
import shutil
import tarfile
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
import yaml

from tests.support import living, published, scene
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.published import held_out_run, visible_files
from worldreel.curate import measure
from worldreel.curate.config import CurateRecipe
from worldreel.curate.select import curate as select
from worldreel.pipelines.common.clip_filter import ClipFilter
from worldreel.pipelines.export import look
from worldreel.pipelines.export.publish import clips as publishing
from worldreel.pipelines.export.publish import data_card
from worldreel.pipelines.export.run import export_all
from worldreel.shared import read_member, shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards import members, selection
from worldreel.train.config.model import SHIPPED

pytestmark = pytest.mark.usefixtures("with_cached_work")


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> str:
    """Three clips: two whole with different scores, one without depth whose licence is not known."""
    folder = tmp_path_factory.mktemp("run")
    clips = [scene.tiny(kind, frames=9) for kind in ("orbit", "dolly", "follow")]
    clips = [replace(clip, licence="CC0") for clip in clips[:2]] + [replace(clips[2], depth=None, licence="")]
    clips = [clip.with_(scores=measure.scores(clip) | {f"only_{clip.id}": 1.0}) for clip in clips]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip, dataset="scene")) for clip in clips]
    shards.write_shard(str(folder / "shards"), "a-000000", items)
    return str(folder)


@pytest.fixture(scope="module")
def curated(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return held_out_run(tmp_path_factory.mktemp("curated"))


@pytest.fixture
def run(curated: Path, tmp_path: Path) -> Path:
    return shutil.copytree(curated, tmp_path / "out")


def in_tars(folder: Path, suffix: str) -> dict[str, bytes]:
    """Reads the member with this suffix of each clip with `tarfile`, and returns the contents by clip ID."""
    contents = {}
    for path in sorted(folder.glob("shards/*.tar")):
        with tarfile.open(path) as tar:
            for member in tar:
                clip_id, _, name = member.name.partition(".")
                if name == suffix:
                    assert clip_id not in contents
                    contents[clip_id] = tar.extractfile(member).read()
    return contents


def facts(folder: Path, name: str) -> dict[str, str]:
    return {clip_id: json.loads(data)[name] for clip_id, data in in_tars(folder, "facts.json").items()}


def splits(folder: Path) -> dict[str, str]:
    return {row["clip_id"]: row["split"] for row in selection.read_selection(folder).to_pylist()}


def test_publish_puts_clips_with_different_label_sets_into_separate_shards(out: str, tmp_path: Path) -> None:
    dest = str(tmp_path / "data")
    summary = publishing.publish(out, dest)

    assert summary.splits == {("clips", "train"): 2, ("clips-2", "train"): 1}
    assert [len(shards.read_index(tar)) for tar in sorted(Path(dest).glob("shards/*.tar"))] == [2, 1]
    card = Path(dest, "README.md").read_text()
    assert "| CC0 | 2 |" in card
    assert Path(dest, "previews.jpg").stat().st_size > 1000


def test_published_metadata_names_the_captioning_model(tmp_path: Path) -> None:
    clip = replace(scene.tiny("orbit"), caption_source="a captioner")
    shards.write_shard(
        tmp_path / "shards", "a-00", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))]
    )
    publishing.publish(str(tmp_path), str(tmp_path / "data"))
    assert facts(tmp_path / "data", "caption_source") == {clip.id: "a captioner"}


def test_dataset_card_escapes_markdown_and_html_in_licence_names() -> None:
    names = ("CC | BY\n\n# A heading", "<script>x</script>", "\x1b[31mred", "own, see [here](x)", "CC-BY-4.0")
    _, _, *rows = data_card.table("licence", "clips", dict.fromkeys(names, 1)).split("\n")

    assert rows == [
        "| CC \\| BY # A heading | 1 |",
        "| \\<script\\>x\\</script\\> | 1 |",
        "| \\\\x1b\\[31mred | 1 |",
        "| own, see \\[here\\](x) | 1 |",
        "| CC-BY-4.0 | 1 |",
    ]


def test_publish_filters_clips_by_curation_and_by_commercial_licence(out: str, tmp_path: Path) -> None:
    with pytest.raises(InputError, match="run `worldreel curate"):
        publishing.publish(out, str(tmp_path / "a"), ClipFilter(kept=True))

    select(out, CurateRecipe())
    licensed_ids = {row["clip_id"] for row in shards.read_index(out).to_pylist() if row["licence"]}
    summary = publishing.publish(out, str(tmp_path / "b"), ClipFilter(kept=True, commercial=True))

    assert summary.clips == 2
    assert {clip.id for clip in shards.read_clips(str(tmp_path / "b"))} == licensed_ids
    assert sum(summary.left_out.values()) == 1


@pytest.mark.slow
def test_interrupted_publish_keeps_the_old_version_readable_and_resumes(
    run: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    dest = tmp_path / "data"
    written = []
    write = shards.write_shard

    def interrupt_second_write(folder: str, name: str, *arguments: object, **options: object) -> None:
        written.append(name)
        if len(written) == 2:
            raise KeyboardInterrupt
        write(folder, name, *arguments, **options)

    publishing.publish(str(run), str(dest))
    before = shards.read_index(dest).to_pylist()

    monkeypatch.setattr(shards, "write_shard", interrupt_second_write)
    with pytest.raises(KeyboardInterrupt):
        publishing.publish(str(run), str(dest), codec="plain")
    assert shards.read_index(dest).to_pylist() == before

    for _ in range(2):
        publishing.publish(str(run), str(dest), codec="plain")
    assert len(written) == len(set(written)) + 1  # only the interrupted shard is begun twice
    assert in_tars(dest, "depth.npy").keys() == splits(run).keys()
    assert not in_tars(dest, "depth.wrz")


@pytest.mark.slow
@pytest.mark.parametrize("change", ["licence", "caption", "codec", "split", "record"])
def test_republishing_a_changed_dataset_gives_the_same_files_as_a_fresh_publish(
    run: Path, tmp_path: Path, change: str
) -> None:
    dest = tmp_path / "again" / "data"
    fresh = tmp_path / "fresh" / "data"
    options = ["--kept", "--codec=plain"] if change == "codec" else ["--kept"]
    worldreel("publish", run, dest, "--kept")
    before = visible_files(dest)

    if change == "record":  # as an earlier release left it, or as it is downloaded
        shutil.rmtree(dest / ".worldreel")
    if change in ("licence", "caption", "record"):
        living.correct_index(run, "a-00", {"c0": {change.replace("record", "caption"): "CC-BY-NC-4.0"}})
    published.select(run, validation=0 if change == "split" else 0.5)
    for folder in (dest, fresh):
        worldreel("publish", run, folder, *options)

    assert visible_files(dest) == visible_files(fresh) != before
    if change in ("licence", "caption"):
        assert facts(dest, change)["c0"] == "CC-BY-NC-4.0"
        assert json.loads(in_tars(dest, "worldreel.txt")["c0"])[change] == "CC-BY-NC-4.0"


@pytest.mark.slow
def test_publish_never_overwrites_a_users_readme_another_dataset_or_its_input(
    run: Path, out: str, tmp_path: Path
) -> None:
    def refused(source: object, dest: Path) -> str:
        before = visible_files(dest)
        message = refusal("publish", source, dest)
        assert visible_files(dest) == before
        return message

    (dest := tmp_path / "project").mkdir()
    (dest / "README.md").write_text("my project")
    assert "README.md: was not written by worldreel" in refused(run, dest)

    (dest / "README.md").rename(dest / "notes.md")
    worldreel("publish", run, dest)
    assert (dest / "notes.md").read_text() == "my project"
    assert "holds other clips" in refused(out, dest)
    assert "is also the input" in refused(run, run)

    (dest / "README.md").write_text((dest / "README.md").read_text() + "\nPlease cite us.\n")
    assert "README.md: " in refused(run, dest)
    shutil.rmtree(dest / ".worldreel")
    assert "README.md: is not the Hugging Face card" in refused(run, dest)


@pytest.mark.slow
def test_train_and_validation_splits_survive_republishing_and_curating_again(run: Path, tmp_path: Path) -> None:
    expected = splits(run)
    worldreel("publish", run, tmp_path / "first")
    worldreel("publish", tmp_path / "first", tmp_path / "second")

    for folder in (tmp_path / "first", tmp_path / "second"):
        assert facts(folder, "split") == expected
        living.curate(folder)
        assert splits(folder) == expected


def test_outdated_curation_is_an_error_for_a_dataset_and_a_warning_for_one_clip(
    run: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    living.correct_index(run, "a-00", {"c0": {"licence": "CC-BY-NC-4.0"}})

    for command in (("publish", run, tmp_path / "a"), ("export", run, "--format=npz", "--to", tmp_path / "a")):
        assert "is out of date" in refusal(*command)
        assert not (tmp_path / "a").exists()

    for write in (
        lambda: export_all(str(run), str(tmp_path / "c"), "npz", clip_id="c0"),
        lambda: look.look(str(run), "c0", str(tmp_path / "d")),
    ):
        write()
        assert capsys.readouterr().err.count("run `worldreel curate") == 1


@pytest.mark.slow
def test_publish_strips_paths_and_addresses_but_keeps_captions(tmp_path: Path) -> None:
    clip = scene.tiny("orbit")
    home = "/home/somebody"
    clip = clip.with_(
        depth=replace(clip.depth, source=f"transformers:{home}/my models/depth"),
        caption_source=f"{home}/captioner (mit)",
        caption="either/or /this/too",
    )
    sources = [f"{home}/a/v.mp4", f"{home}/b (old)/v.mp4", f"file://{home}/v.mp4", f"sintel:{home}/alley"]
    sources += ["https://somebody.org/get?id=/a/v.mp4", "s3://somebody/a/v.mp4"]
    clips = [clip.with_(id=f"c{number}", source=source) for number, source in enumerate(sources)]
    items = [(variant.id, shards.encode(variant, shards.Store()), shards.index_row(variant)) for variant in clips]
    shards.write_shard(tmp_path / "out" / "shards", "a-00", items)

    worldreel("publish", tmp_path / "out", dest := tmp_path / "data")

    texts = [path.read_bytes() for path in dest.rglob("*") if path.is_file()]
    texts.append(repr(shards.read_index(dest).to_pylist()).encode())
    assert not [text[:50] for text in texts if b"somebody" in text or bytes(tmp_path) in text]
    copies = list(shards.read_clips(dest))
    assert len({variant.source for variant in copies}) == len(sources)
    assert copies[0].caption == clip.caption


@pytest.mark.parametrize(
    ("licences", "annotator", "field", "is_restricted"),
    [
        (("CC-BY-4.0", "CC BY 4.0"), "apache-2.0", "cc-by-4.0", False),
        (("CC-BY-NC-4.0",), "apache-2.0", "cc-by-nc-4.0", True),
        (("CC-BY-4.0",), "cc-by-nc-4.0", "other", True),
        (("CC-BY-4.0", "MIT"), "mit", "other", False),
        (("",), "mit", "unknown", True),
    ],
)
def test_dataset_card_derives_its_licence_from_the_videos_and_the_labeling_models(
    out: str, licences: tuple[str, ...], annotator: str, field: str, is_restricted: bool
) -> None:
    summary = data_card.PublicationSummary(dest="data", codec="compact")
    row = shards.read_index(out).to_pylist()[0]
    for licence in licences:
        summary.add(row | {"licence": licence, "annotator_licences": [annotator]})

    assert yaml.safe_load(summary.card.split("---")[1])["license"] == field
    assert ("are non-commercial" in summary.card) == is_restricted


def test_publish_converts_depth_between_the_plain_and_compact_codecs(out: str, tmp_path: Path) -> None:
    publishing.publish(out, str(tmp_path / "plain"), codec="plain")
    depth = np.load(io.BytesIO(in_tars(tmp_path / "plain", "depth.npy").popitem()[1]))
    assert depth.shape[0] == 9
    publishing.publish(str(tmp_path / "plain"), str(tmp_path / "compact"))
    again = read_member.read_member(in_tars(tmp_path / "compact", "depth.wrz").popitem()[1])
    np.testing.assert_allclose(again, depth, rtol=0.01)


def test_standalone_reader_decodes_every_label_exactly_like_the_library() -> None:
    random = np.random.default_rng(0)
    depth = np.exp(random.normal(0, 1, (3, 20, 30))).astype(np.float32)
    depth[0, :3] = 0
    smooth = random.normal(0, 0.1, (2, 20, 30, 3)).cumsum(1).cumsum(2).astype(np.float32)
    arrays = {
        "depth": depth,
        "flow": random.normal(0, 5, (2, 20, 30, 2)).astype(np.float32),
        "scene_flow": smooth,
        "points": smooth * 0.01,
        "tracks": random.normal(0, 3, (4, 7, 3)).astype(np.float32),
        "uncertainty": random.random((2, 20, 30)).astype(np.float32),
        "mask": random.random((3, 20, 31)) > 0.5,
        "instances": random.integers(0, 9, (3, 20, 30)).astype(np.int32),
    }

    for kind, (encode, decode) in members._CODECS.items():
        data = encode(arrays[kind])
        np.testing.assert_array_equal(read_member.read_member(data), decode(data), kind)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["training.json", "model.yaml"])
def test_publish_does_not_mistake_a_dataset_with_a_stray_model_file_for_a_model(tmp_path: Path, name: str) -> None:
    out = held_out_run(tmp_path / "out")
    (out / name).write_text("{}")
    worldreel("publish", out, tmp_path / "to")
    assert len(list(shards.read_clips(tmp_path / "to", ()))) == 4


@pytest.mark.parametrize("option", ["--kept", "--all", "--commercial", "--codec=plain", "--redo", "--workers=1"])
def test_publishing_a_model_refuses_the_options_for_datasets(tmp_path: Path, option: str) -> None:
    printed = refusal("publish", SHIPPED / "model", tmp_path / "to", option)

    assert f"leave out {option.partition('=')[0]}" in printed
    assert not (tmp_path / "to").exists()


def test_publishing_a_dataset_refuses_a_step(out: str, tmp_path: Path) -> None:
    assert "leave out --step" in refusal("publish", out, tmp_path / "to", "--step=1")


def test_publishing_a_model_accepts_the_default_codec(tmp_path: Path) -> None:
    printed = terminal_output("publish", SHIPPED / "model", tmp_path / "to", "--dry-run", "--codec=compact")

    assert "repeat the command without" in printed
