"""A user who decides about videos, and then goes on working on the dataset with ordinary commands."""

import csv
import functools
import hashlib
import itertools
import json
import random
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pyarrow.parquet as pq

import worldreel
from tests.support.leaks import footage
from tests.support.leaks.model import HELD_OUT
from tests.support.leaks.statements import SPLITS, Clip, Statements, Video
from tests.support.leaks.terminal import Terminal
from worldreel.shared.errors import InputError

OUT = "out"
_VALUES = ("split", "caption", "licence")
_FOLDER_OF_SPLIT = {"train": "train", "validation": "val", "test": "test"}
_CUT = {"frames": footage.FRAMES, "fps": footage.FPS, "height": 48, "width": 64}
_RECIPE = ("--recipe=embedded", *(f"--set=cut.{name}={value}" for name, value in _CUT.items()))
_DROP_LIST, _REVIEWS = Path("unwanted.txt"), Path("reviews.json")


class Upkeep:
    """One dataset in the present folder. The public methods are the steps that `run` takes.

    The videos lie in subfolders of one root folder. A video in the folder of a split always has that split. Only the
    recording, of which a list names a range, and the videos of other sources lie elsewhere.
    """

    def __init__(self, seed: int, *, runs_viewers: bool = False) -> None:
        self._rng = random.Random(seed)
        self._terminal = Terminal(OUT, runs_viewers=runs_viewers)
        self._said = Statements()
        self._numbers = itertools.count(1)
        self._unused_footage = self._rng.sample(range(footage.COUNT), footage.COUNT)
        self._root = Path("videos")
        self._anchors: list[Video] = []
        """One video of each split, which stays there, so that `curate` need not fill a split."""
        self._parts: list[int] = []
        """The footage of the whole recording."""
        self._range = range(2)
        """The parts that the list names."""

    def run(self, steps: Iterable["Step"]) -> None:
        """Makes the dataset, takes these steps, and hands the result out."""
        for step in (Upkeep._begin, *steps):
            print(f"\n# {step.__name__}")
            step(self)
            self._settle()
        self._hand_out()

    def _settle(self) -> None:
        """Follows all advice, and curates. It checks the dataset before and afterwards."""
        if not self._terminal.is_curated:
            self._check()
        self._terminal.follow_advice()
        if not self._terminal.is_curated:
            self._curate()
        self._check()

    def _begin(self) -> None:
        """Annotates six videos and copies of two. Their values come from subfolders, and from a list or a table."""
        self._anchors = [self._add(self._root / _FOLDER_OF_SPLIT[split], split=split) for split in SPLITS]
        originals = [self._add(self._root / "inbox", split=split) for split in ("train", "train", "test")]
        for original, edit in zip(originals[1:], self._rng.sample(footage.EDITS, 2)):
            self._add(self._root / "inbox", original, edit, split="train")

        if self._rng.random() < 0.5:
            self._annotate(self._write_list(self._listed, *_VALUES), *_RECIPE)
        else:
            table = self._write_list(self._listed, *_VALUES, path=self._root / "metadata.csv")
            self._annotate(self._root, *_RECIPE)
            table.unlink()
        self._curate("--set=report.clips=0", "--set=report.previews=0")

    def _hand_out(self) -> None:
        """Publishes and exports the dataset, and checks both."""
        self._terminal.run("publish", OUT, "published", "--workers=1")
        rows = _read_rows("published")
        for split in SPLITS:
            clips = [_to_clip(row) for row in rows if row["split"] == split]
            self._said.check_given(clips, split, "the publication", is_curated=True)

        self._terminal.run("export", OUT, "--format=realestate10k", "--to=exported", "--workers=1")
        assert set(footage.find_in_files(Path("exported").rglob("*"))) == {row["footage"] for row in rows}

    # Decisions

    def drop_by_list(self) -> None:
        self._drop_by_list(self._choose_victim())

    def mistype_drop_list(self) -> None:
        """Adds a line that fits nothing to the drop list, is refused, and deletes the line."""
        if not _DROP_LIST.exists():
            self.drop_by_list()
        lines = _DROP_LIST.read_text()
        self._add_to_drop_list("mistyped.mp4")
        assert "mistyped.mp4" in self._curate(code=1)
        _DROP_LIST.write_text(lines)

    def drop_by_review(self) -> None:
        self._drop_by_review(self._choose_victim())

    def approve_labels(self) -> None:
        """Marks all clips as `keep`, except footage with a `drop` review. It is about labels, and frees nothing."""
        rows = (row for row in _read_rows(OUT) if row["footage"] not in self._said.rejected)
        self._review({row["clip_id"]: "keep" for row in rows})

    def save_over_reviews(self) -> None:
        """Saves the opposite marks over a file of reviews that was applied, and curates without applying them."""
        if not _REVIEWS.exists():
            self.drop_by_review()
        marks = {row["clip_id"]: "keep" if row["footage"] in self._said.rejected else "drop" for row in _read_rows(OUT)}
        _REVIEWS.write_text(json.dumps(marks))
        self._curate()

    def remove(self) -> None:
        video = self._choose_victim()
        self._terminal.run("remove", OUT, video.path)
        for other in self._said.videos:
            other.is_removed |= other.content == video.content

    def declare_not_a_copy(self) -> None:
        """Removes one of two new videos that look alike, and says that the other one is not a copy of it."""
        folder = Path(f"camera{next(self._numbers)}")
        original = self._add(folder, split="train")
        look_alike = self._add(folder, original, "re-encoded", split="train")
        self._annotate(self._write_list([original, look_alike], *_VALUES))
        assert "--not-a-copy" in self._terminal.run("remove", OUT, original.path)
        original.is_removed = True
        self._settle()

        self._curate("--not-a-copy", *self._find_ids(look_alike, look_alike.footage[0]))
        self._said.videos.remove(original)

    def correct_values(self) -> None:
        """Corrects one video's caption and another's licence, each with a list that has only that row and column."""
        for name in ("caption", "licence"):
            video = self._rng.choice([video for video in self._single if not video.is_removed])
            setattr(video, name, f"{name}-{next(self._numbers)}")
            self._annotate(self._write_list([video], name))

    def change_split_by_list(self) -> None:
        self._annotate(self._write_list([self._change_split()], "split"))

    def change_split_by_option(self) -> None:
        video = self._change_split()
        self._annotate(video.path, "--split", video.split)

    def move_into_split_folder(self) -> None:
        video = self._change_split()
        self._move(video, self._root / _FOLDER_OF_SPLIT[video.split])
        self.name_folder()

    def copy_into_test_folder(self) -> None:
        original = self._choose_wanted()
        path = self._name_file(self._root / "test")
        path.write_bytes(original.content)
        twin = Video(path=path, content=original.content, footage=original.footage, split="test", is_twin=True)
        twin.caption, twin.licence = original.caption, original.licence
        self._said.videos.append(twin)
        self.name_folder()

    # Other ways to name the same videos, none of which states a new value

    def name_folder(self) -> None:
        self._annotate(self._root)

    def name_pattern(self) -> None:
        self._annotate(self._root / "*/*.mp4")

    def name_list(self) -> None:
        self._annotate(self._write_list(self._listed))

    def name_one_file(self) -> None:
        self._annotate(self._choose_wanted().path)

    # Changes to the files

    def move_videos(self) -> None:
        """Gives every video a new name in a new subfolder, also those that were in the folder of a split."""
        folder = self._root / f"shelf{next(self._numbers)}"
        for video in self._listed:
            self._move(video, folder)
        self._name_all()

    def rename_root(self) -> None:
        root = Path(f"videos{next(self._numbers)}")
        for video in self._listed:
            video.path = root / video.path.relative_to(self._root)
        self._root = self._root.rename(root)
        self._name_all()

    def convert_video(self) -> None:
        """Encodes a video again under a new name, and deletes the first file. Later, it clears away the old clip."""
        original = self._choose_wanted()
        converted = self._add(original.path.parent, original, "re-encoded", split=original.split)
        original.path.unlink()
        self._annotate(self._write_list([converted], *_VALUES))
        self.name_folder()
        self._settle()

        self._terminal.run("remove", OUT, original.path, "--copies=keep")
        self._said.videos.remove(original)
        self._said.rejected.update(original.footage if original.is_dropped else ())

    def add_and_delete_broken_file(self) -> None:
        path = self._name_file(self._root / "inbox")
        path.write_bytes(b"not a video")
        self._annotate(self._root, code=1)
        path.unlink()

    def add_other_source(self) -> None:
        video = self._add(Path(f"camera{next(self._numbers)}"), split=self._rng.choice(SPLITS))
        video.caption = video.licence = ""
        self._annotate(video.path.parent, "--split", video.split)

    def add_list_named_like_a_split(self) -> None:
        """Is asked what `test.csv` means, before anything is labeled, and answers."""
        video = self._add(Path(f"camera{next(self._numbers)}"), split="test")
        source = self._write_list([video], "caption", "licence", path=Path("test.csv"))
        rows = _read_rows(OUT)
        assert "--split" in self._annotate(source, code=1)
        assert _read_rows(OUT) == rows
        self._annotate(source, "--split", "test")

    # Ranges

    def drop_recording_by_list(self) -> None:
        self._drop_by_list(self._recording)

    def drop_part_of_recording(self) -> None:
        self._drop_by_review(self._recording)

    def move_recording(self) -> None:
        """Moves the recording, and names its new folder, which says nothing about ranges."""
        self._move(self._recording, Path(f"recordings{next(self._numbers)}"))
        self._annotate(self._recording.path.parent)

    def correct_range_and_replace(self) -> None:
        self._correct_range("replace")

    def correct_range_and_keep(self) -> None:
        self._correct_range("keep")

    def drop_recording_whose_ranges_lie_in_two_copies(self) -> None:
        """Lists only one of two ranges in a copy of a file, keeps the other one, and drops one of the paths."""
        videos = self._add_two_ranges()
        paths = [videos[0].path, self._copy(videos[0])]
        part = self._rng.randrange(2)
        self._annotate(self._write_ranges(paths[1], {range(part, part + 1): ""}), "--changed=keep")
        self._settle()

        self._add_to_drop_list(str(self._rng.choice(paths)))
        self._curate(f"--set=drop_list={_DROP_LIST}")
        for video in videos:
            video.is_dropped = True

    def remove_skipped_copy(self) -> None:
        videos = self._add_two_ranges()
        copy = self._copy(videos[0])
        self._annotate(copy.parent)
        self._settle()

        original = self._terminal.run("remove", OUT, copy, code=1).split()[-1]
        self._terminal.run("remove", OUT, original)
        for video in videos:
            video.is_removed = True

    def join_ranges_of_two_splits(self) -> None:
        """Replaces two ranges by one that states no split, so that the more held-out one applies."""
        training, held_out = self._add_two_ranges()
        self._annotate(self._write_ranges(training.path, {range(2): ""}), "--changed=replace")
        training.split = held_out.split

    def _add_two_ranges(self) -> list[Video]:
        """Annotates a new recording whose first half is for training, and whose second half is held out."""
        parts = [self._unused_footage.pop() for _ in range(2)]
        path = self._name_file(Path("recordings"))
        path.write_bytes(content := footage.encode_in_turn(*parts))
        splits = ("train", self._rng.choice(HELD_OUT))
        videos = [Video(path=path, content=content, footage=[part], split=split) for part, split in zip(parts, splits)]
        self._said.videos += videos
        self._annotate(self._write_ranges(path, dict(zip((range(1), range(1, 2)), splits))))
        self._settle()
        return videos

    def _copy(self, video: Video) -> Path:
        return video.path.copy(self._name_file(Path(f"disk{next(self._numbers)}")))

    def _write_ranges(self, video: Path, split_by_parts: dict[range, str]) -> Path:
        rows = (
            f"{video},{parts.start * footage.FRAMES},{parts.stop * footage.FRAMES},{split}\n"
            for parts, split in split_by_parts.items()
        )
        path = Path(f"ranges{next(self._numbers)}.csv")
        path.write_text("video,start_frame,end_frame,split\n" + "".join(rows))
        return path

    @functools.cached_property
    def _recording(self) -> Video:
        """A recording of three clips. On its first use, two of them are annotated with a list of their own."""
        self._parts = [self._unused_footage.pop() for _ in range(3)]
        path = self._name_file(Path("recordings"))
        path.write_bytes(content := footage.encode_in_turn(*self._parts))
        split = self._rng.choice(SPLITS)
        video = Video(path=path, content=content, footage=self._parts[:2], split=split, caption="A walk.")
        self._said.videos.append(video)
        self._annotate(self._write_range(video))
        self._settle()
        return video

    def _correct_range(self, answer: str) -> None:
        """Shortens or shifts the range. Its earlier clips stay stored, but reach nobody until the user has answered."""
        video = self._recording
        start, stop = self._range.start, self._range.stop
        old_range, self._range = self._range, range(start, stop - 1) if stop - start > 1 else range(stop, stop + 1)
        question = self._annotate(self._write_range(video), code=None)

        video.earlier_footage = [self._parts[part] for part in old_range]
        for number in video.earlier_footage:
            video.footage.remove(number)
        video.footage += [self._parts[part] for part in self._range]
        self._settle()

        assert f"--changed {answer}" in question
        self._annotate(self._write_range(video), "--changed", answer)
        video.footage += video.earlier_footage if answer == "keep" else []
        video.earlier_footage = []

    def _write_range(self, video: Video) -> Path:
        frames = f"{self._range.start * footage.FRAMES},{self._range.stop * footage.FRAMES}"
        path = Path("ranges.csv")
        path.write_text(
            f"video,start_frame,end_frame,split,caption\n{video.path},{frames},{video.split},{video.caption}\n"
        )
        return path

    # Choosing videos

    @property
    def _listed(self) -> list[Video]:
        """The videos whose files are in the root folder."""
        return [video for video in self._said.videos if video.path.is_relative_to(self._root) and video.path.exists()]

    @property
    def _single(self) -> list[Video]:
        """The listed videos whose bytes no other video has."""
        twins = {video.content for video in self._said.videos if video.is_twin}
        return [video for video in self._listed if video.content not in twins]

    def _choose_wanted(self) -> Video:
        """Chooses a video outside the folders of the splits, if possible one that is used for training."""
        videos = [video for video in self._single if video.path.parent.name not in _FOLDER_OF_SPLIT.values()]
        return self._choose(videos, lambda number: self._said.list_splits(number)[-1] == "train")

    def _choose_victim(self) -> Video:
        """Chooses a video to drop or remove, if possible one whose footage has a copy."""
        return self._choose(self._single, lambda number: len(self._said.showing(number)) > 1)

    def _choose(self, videos: list[Video], is_preferred: Callable[[int], bool]) -> Video:
        """Chooses at random among the videos whose footage consumers get and is preferred, as far as there are any."""
        videos = [video for video in videos if not video.is_removed and video not in self._anchors]
        videos = [video for video in videos if video.footage[0] not in self._said.withdrawn] or videos
        return self._rng.choice([video for video in videos if is_preferred(video.footage[0])] or videos)

    def _change_split(self) -> Video:
        video = self._choose_wanted()
        video.split = self._rng.choice(HELD_OUT) if video.split == "train" else "train"
        return video

    def _find_ids(self, video: Video, number: int) -> list[str]:
        sha256 = hashlib.sha256(video.content).hexdigest()
        return [row["clip_id"] for row in _read_rows(OUT) if (row["source_sha256"], row["footage"]) == (sha256, number)]

    # Files and commands

    def _add(self, folder: Path, original: Video | None = None, edit: str | None = None, *, split: str) -> Video:
        """Writes a video with new footage, or an edited copy. The caller states its values to `annotate`."""
        number = original.footage[0] if original else self._unused_footage.pop()
        take = next(self._numbers)
        content = footage.encode(number, edit, take)
        path = self._name_file(folder)
        path.write_bytes(content)
        values = {"split": split, "caption": f"caption-{take}", "licence": f"licence-{take}"}
        video = Video(path=path, content=content, footage=[number], **values)
        print("write", path, f"footage {number}", edit or "", split)
        self._said.videos.append(video)
        return video

    def _name_file(self, folder: Path) -> Path:
        folder.mkdir(parents=True, exist_ok=True)
        return folder / f"video{next(self._numbers)}.mp4"

    def _move(self, video: Video, folder: Path) -> None:
        path = video.path.rename(self._name_file(folder))
        print("mv", video.path, path)
        video.path = path

    def _write_list(self, videos: list[Video], *columns: str, path: Path | None = None) -> Path:
        path = path or Path(f"list{next(self._numbers)}.csv")
        rows = [[video.path.relative_to(path.parent), *(getattr(video, name) for name in columns)] for video in videos]
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([["video", *columns], *rows])
        if len(rows) == 1:
            print(f"{path}:", *rows[0])
        return path

    def _drop_by_list(self, video: Video) -> None:
        """Adds a video's path or name to the drop list. The earlier lines stay, wherever those videos are now."""
        self._add_to_drop_list(self._rng.choice((str(video.path), video.path.name)))
        self._curate(f"--set=drop_list={_DROP_LIST}")
        video.is_dropped = True

    def _drop_by_review(self, video: Video) -> None:
        number = video.footage[0]
        self._review(dict.fromkeys(self._find_ids(video, number), "drop"))
        self._said.rejected.add(number)

    def _add_to_drop_list(self, line: str) -> None:
        print(f"{_DROP_LIST}: {line}")
        with _DROP_LIST.open("a") as file:
            file.write(f"{line}\n")

    def _name_all(self) -> None:
        self._rng.choice((self.name_folder, self.name_pattern, self.name_list))()

    def _annotate(self, source: Path, *options: str, code: int | None = 0) -> str:
        return self._terminal.run("annotate", source, OUT, *options, code=code)

    def _curate(self, *options: str, code: int = 0) -> str:
        return self._terminal.run("curate", OUT, *options, code=code)

    def _review(self, marks: dict[str, str]) -> None:
        assert marks
        _REVIEWS.write_text(json.dumps(marks))
        self._curate("--reviews", str(_REVIEWS))

    def _check(self) -> None:
        """Checks the shards, and what the readers give. Until the dataset is curated again, these may refuse."""
        self._said.check_stored([_to_clip(row) for row in _read_rows(OUT)])
        is_curated = self._terminal.is_curated
        for split in ("all", "train"):
            try:
                clips = list(worldreel.read_clips(OUT, split=split, labels=["rgb"]))
            except InputError as error:
                if is_curated or "worldreel curate" not in str(error):
                    raise
                return
            found = [Clip(footage.recognize(clip.rgb), clip.caption, clip.licence) for clip in clips]
            self._said.check_given(found, split, "read_clips", is_curated=is_curated)


type Step = Callable[[Upkeep], None]


def _read_rows(folder: str) -> list[dict[str, Any]]:
    """Returns the index row of each clip in a folder's tars, with the `footage` that its frames show."""
    rows = []
    for tar in sorted(Path(folder).glob("shards/*.tar")):
        row_by_id = {row["clip_id"]: row for row in pq.ParquetFile(tar.with_suffix(".parquet")).read().to_pylist()}
        for member, number in footage.find_in_tar(tar).items():
            rows.append(row_by_id[member.partition(".")[0]] | {"footage": number})
    return rows


def _to_clip(row: dict[str, Any]) -> Clip:
    return Clip(row["footage"], row["caption"] or "", row["licence"] or "")
