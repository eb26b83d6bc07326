"""Training on plain tars of videos, which the library webdataset writes here."""

import shutil

import numpy as np
import pytest
import webdataset

from tests.support import scene
from tests.support.training import ranks
from worldreel.shared.errors import InputError
from worldreel.shared.shards import codecs
from worldreel.train import loop
from worldreel.train.config import Augmentations, Generator
from worldreel.train.data import reader, unlabeled
from worldreel.train.data.stream import Stream
from worldreel.train.run.monitoring.log import read


@pytest.fixture(scope="module")
def tars(tmp_path_factory):
    """Writes two tars with three captioned videos and one image. Returns their folder and the videos' frames."""
    folder = tmp_path_factory.mktemp("foreign")
    rgb = scene.clip("orbit", frames=9, height=16, width=48, focal=40.0).rgb
    for number, names in enumerate((("one", "two"), ("three", "image"))):
        with webdataset.TarWriter(str(folder / f"other-{number}.tar")) as writer:
            for name in names:
                video = {"mp4": codecs.encode_rgb(rgb, 8.0, 0), "txt": f"this is {name}\n"}
                writer.write({"__key__": name} | ({"jpg": b"not read"} if name == "image" else video))
    return folder, rgb


def test_plain_webdataset_videos_load_as_samples_with_captions_and_without_depth(tars):
    folder, rgb = tars
    table = unlabeled.selection(str(folder))
    assert sorted(zip(table["clip_id"].to_pylist(), table["num_frames"].to_pylist())) == [
        ("one", 9),
        ("three", 9),
        ("two", 9),
    ]

    stream = Stream(table, batch=3, sizes=ranks.BASE.sizes)
    loaded = reader.read(stream, str(folder), Generator().parts, ranks.BASE.reading, range(3))
    assert loaded.failures == ()
    assert sorted(loaded.batch.captions) == ["this is one", "this is three", "this is two"]
    assert not loaded.batch.has_depth.any()
    frames = loaded.batch.rgb[0].numpy().astype(float)
    assert np.abs(frames - rgb).max() < 8  # 4:2:0 colors, otherwise exact


def test_reindexing_a_folder_reads_only_the_new_tars(tars, monkeypatch):
    folder, _ = tars
    table = unlabeled.selection(str(folder))
    read_uris = []
    read_tar = unlabeled._read_tar
    monkeypatch.setattr(unlabeled, "_read_tar", lambda folder, uri: read_uris.append(uri) or read_tar(folder, uri))

    assert unlabeled.selection(str(folder), table).equals(table)
    assert not read_uris

    shutil.copy(folder / "other-0.tar", folder / "another.tar")
    assert len(unlabeled.selection(str(folder), table)) == 5
    assert read_uris == [str(folder / "another.tar")]
    (folder / "another.tar").unlink()


@pytest.mark.slow
def test_unlabeled_videos_train_only_the_rgb_diffusion_loss(tars, tmp_path):
    folder, _ = tars
    assert loop.train(ranks.generator(1, unlabeled=True), str(folder), str(tmp_path)).finished
    (record,) = read(tmp_path / "metrics.jsonl")
    assert record["loss.diffusion_rgb"] > 0
    assert "loss.diffusion_geometry" not in record


def test_tars_without_videos_are_refused(tmp_path):
    with webdataset.TarWriter(str(tmp_path / "x.tar")) as writer:
        writer.write({"__key__": "a", "txt": "only words"})
    with pytest.raises(InputError, match="no tar there holds a video"):
        unlabeled.selection(str(tmp_path))


def test_a_broken_video_is_not_kept(tmp_path):
    with webdataset.TarWriter(str(tmp_path / "x.tar")) as writer:
        writer.write({"__key__": "a", "mp4": b"no video at all"})
    assert unlabeled.selection(str(tmp_path))["keep"].to_pylist() == [False]


def test_mirror_augmentation_skips_unlabeled_videos_with_ambiguous_captions(tars, tmp_path):
    with webdataset.TarWriter(str(tmp_path / "videos.tar")) as writer:
        for name, caption in {"clear": "The man turns left.", "unclear": "The man left."}.items():
            writer.write({"__key__": name, "mp4": codecs.encode_rgb(tars[1], 8.0, 0), "txt": caption})
    stream = Stream(unlabeled.selection(str(tmp_path)), augmentations=Augmentations(mirror={"probability": 1}))
    assert {stream[n].clip_id: bool(stream[n].variants) for n in range(2)} == {"clear": True, "unclear": False}
