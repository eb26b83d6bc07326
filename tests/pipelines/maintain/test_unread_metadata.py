"""A metadata file that cannot be read protects the values that it gave, and no others."""

import json
from pathlib import Path

import pytest

from tests.support import living
from worldreel.pipelines import sources
from worldreel.pipelines.dataset import manifest
from worldreel.pipelines.maintain import folder, sync
from worldreel.shared.errors import InputError

TABLE = "video,caption\na.mp4,From the table\n"
UNRELATED = [
    ("metadata.json", '{"name": "my footage", "version": 3}'),
    ("metadata.json", '{\n "name": "my footage"\n}'),
    ("metadata.jsonl", '{"sensor": "imu"}\n'),
    ("metadata.csv", "sensor,rate\nimu,200\n"),
    ("metadata.csv", "take,operator\na.mp4,Ada\n"),
]


class Dataset:
    """A dataset that has recorded the video a.mp4 and its metadata, without labeling it."""

    def __init__(self, root: Path, texts: dict[str, str]) -> None:
        self.source = root / "in"
        self.out = str(root / "out")
        living.put(self.source, a=0)
        self._write(texts)
        setup = manifest.LabelingSetup.of(str(self.source), {}, {}, {})
        with folder.open_for_writing(self.out):
            manifest.Manifest(self.out, setup, lambda: sources.entries(str(self.source)), videos_per_shard=1).extend()

    def _write(self, texts: dict[str, str | None]) -> None:
        for name, text in texts.items():
            if text is None:
                (self.source / name).unlink()
            else:
                (self.source / name).write_text(text)

    def forget_origins(self) -> None:
        """Rewrites the manifest as the releases did that did not store where a value came from."""
        (path,) = map(Path, manifest.list_files(self.out))
        header, video = map(json.loads, path.read_text().splitlines())
        video.pop("origins", None)
        path.write_text(f"{json.dumps(header)}\n{json.dumps(video)}\n")

    def update(self, texts: dict[str, str | None]) -> tuple[str, list[str]]:
        """Writes or deletes source files. Returns the video's caption then, and the files that block its update."""
        self._write(texts)
        with folder.open_for_writing(self.out) as target:
            found = sync.sync_with_source(sources.Listing(str(self.source)), target)
        self.skipped_keys = found.skipped_keys
        ((_, entry),) = manifest.read(*manifest.list_files(self.out))
        return entry.caption, [Path(uri).name for uri in found.with_unread_metadata.values()]


@pytest.mark.parametrize(("name", "text"), [*UNRELATED, ("metadata.json", "{"), ("a.json", "{")])
def test_file_that_gave_no_value_blocks_no_update(tmp_path: Path, name: str, text: str) -> None:
    dataset = Dataset(tmp_path, {"a.txt": "a wrong caption", name: text})

    assert dataset.update({"a.txt": None}) == ("a wrong caption", [])


def test_broken_table_protects_only_the_values_that_it_gave(tmp_path: Path) -> None:
    dataset = Dataset(tmp_path, {"a.txt": "Wrong", "metadata.csv": "video,licence\na.mp4,MIT\n"})

    assert dataset.update({"a.txt": "Right", "metadata.csv": ""}) == ("Right", ["metadata.csv"])


@pytest.mark.parametrize("other", [{"a.txt": "Other"}, {"metadata.jsonl": '{"video": "a.mp4"}'}], ids=str)
def test_broken_table_keeps_its_caption_against_a_file_that_it_overrode(tmp_path: Path, other: dict[str, str]) -> None:
    dataset = Dataset(tmp_path, {"metadata.csv": TABLE, **other})

    for _ in range(2):
        assert dataset.update({"metadata.csv": "x,y\n1,2\n"}) == ("From the table", ["metadata.csv"])


def test_file_of_higher_precedence_corrects_the_caption_of_a_broken_file(tmp_path: Path) -> None:
    dataset = Dataset(tmp_path, {"a.json": '{"caption": "Old"}'})

    assert dataset.update({"a.json": "{", "a.txt": "New"}) == ("New", [])


def test_broken_file_is_named_instead_of_an_unrelated_one_after_a_move(tmp_path: Path) -> None:
    dataset = Dataset(tmp_path, {"a.json": '{"caption": "Old"}', "metadata.json": '{"version": 3}'})
    dataset.source = dataset.source.rename(tmp_path / "moved")

    assert dataset.update({"a.json": "{"}) == ("Old", ["a.json"])


def test_caption_that_moved_into_a_table_is_protected_by_that_table(tmp_path: Path) -> None:
    dataset = Dataset(tmp_path, {"a.txt": "From the table"})
    dataset.update({"a.txt": None, "metadata.csv": TABLE})

    assert dataset.update({"metadata.csv": ""}) == ("From the table", ["metadata.csv"])


def test_only_the_table_that_gave_a_time_range_stops_the_command(tmp_path: Path) -> None:
    dataset = Dataset(tmp_path, {"metadata.csv": "video,end\na.mp4,1\n", "metadata.json": '{"version": 3}'})

    with pytest.raises(InputError, match=r"metadata\.csv: cannot be read"):
        dataset.update({"metadata.csv": ""})
    assert dataset.update({"metadata.csv": None}) == ("", [])


@pytest.mark.parametrize("text", ["", "video,cap", "\0\0\0", "<html>\nNot found\n", TABLE.replace("video", "vidoe")])
def test_broken_table_keeps_the_caption_of_an_earlier_release(tmp_path: Path, text: str) -> None:
    dataset = Dataset(tmp_path, {"metadata.csv": TABLE})
    dataset.forget_origins()

    assert dataset.update({"metadata.csv": text})[0] == "From the table"


@pytest.mark.parametrize("has_origins", [False, True])
def test_time_range_outlasts_an_unreadable_table_that_is_not_known_to_have_given_it(
    tmp_path: Path, has_origins: bool
) -> None:
    dataset = Dataset(tmp_path, {"metadata.csv": "video,end,caption\na.mp4,1,Old\n"})
    if not has_origins:
        dataset.forget_origins()

    assert dataset.update({"metadata.csv": None, "metadata.jsonl": '{"vidoe": "a.mp4", "end": 1}'}) == ("Old", [])
    assert dataset.skipped_keys == {f"{dataset.source}/a.mp4"}


def test_unread_table_is_not_blamed_for_a_caption_that_a_readable_one_lacks(tmp_path: Path) -> None:
    dataset = Dataset(tmp_path, {"metadata.jsonl": '{"video": "a.mp4", "caption": "Old"}'})

    assert dataset.update({"metadata.jsonl": '{"video": "a.mp4"}', "metadata.csv": "x,y\n1,2\n"}) == ("Old", [])


def test_text_file_takes_precedence_over_a_json_table_whichever_is_broken(tmp_path: Path) -> None:
    table = '[{"video": "a.mp4", "caption": "Old"}]'
    dataset = Dataset(tmp_path, {"metadata.json": table})

    assert dataset.update({"metadata.json": "[", "a.txt": "New"}) == ("New", [])
    assert dataset.update({"metadata.json": table, "a.txt": "\0\0\0"}) == ("New", ["a.txt"])
