"""What commands ask of a bucket: few requests, and no copy of a large file."""

import os
import shutil
import uuid

import numpy as np
import pytest

from tests.support import living
from tests.support.command import KNOWN_FOCAL, ONE_STEP_EACH, SMALL, worldreel
from tests.support.servers import bucket_server, minio
from tests.support.workers.threads import run_annotate
from worldreel.shared import files, shards
from worldreel.shared.clip import AnnotatedClip, Clip
from worldreel.shared.files import buckets

pytestmark = pytest.mark.slow


def test_annotate_and_status_send_few_s3_requests_for_a_finished_dataset(monkeypatch, tmp_path):
    monkeypatch.setattr(buckets, "_COARSE_NS", 0)  # a video that is only seconds old would be read again
    with bucket_server.serve() as server:
        for name, value in (server.environment | {"XDG_CACHE_HOME": str(tmp_path)}).items():
            monkeypatch.setenv(name, value)
        store = server.create(uuid.uuid4().hex)
        living.put(f"{store}/in", a=0)
        run_annotate(f"{store}/in", f"{store}/out")

        for command, limit in ((("annotate", f"{store}/in"), 60), (("status",), 30)):
            server.requests.clear()
            worldreel(*command, f"{store}/out")
            assert len([request for request in server.requests if "/lock." not in request]) <= limit


@pytest.mark.parametrize(("folder", "suffix"), [("data", ".tar"), ("run", ".safetensors")])
def test_publishing_to_a_bucket_never_renames_shards_or_weights(trained, bucket, folder, suffix, tmp_path, monkeypatch):
    """A rename in a bucket copies the whole file."""
    moved = []
    move = files.move

    def watch(uri, to):
        moved.append(to)
        move(uri, to)

    monkeypatch.setattr(files, "move", watch)
    worldreel("publish", shutil.copytree(trained / folder, tmp_path / folder), f"{bucket}/to")

    assert any(files.list_files(f"{bucket}/to", (suffix,)))
    assert not [uri for uri in moved if uri.endswith(suffix)]


@pytest.mark.skipif(minio.VARIABLE not in os.environ, reason="it needs a real server: make test-buckets")
def test_publish_uploads_a_shard_larger_than_2_gb_intact(bucket, tmp_path):
    noise = np.random.default_rng(0).integers(0, 256, (9, 480, 720, 3), dtype=np.uint8)
    clip = AnnotatedClip.of(Clip(id="0", rgb=noise, fps=8.0, source="noise", frames=np.arange(9)))
    members = shards.encode(clip, shards.Store(rgb_crf=0))
    count = 2**31 // sum(map(len, members.values())) + 1
    copies = (clip.with_(id=str(number)) for number in range(count))
    items = ((copy.id, shards.encode(copy, shards.Store(rgb_crf=0)), shards.index_row(copy)) for copy in copies)
    shards.write_shard(tmp_path / "out" / "shards", "large", items)

    worldreel("publish", tmp_path / "out", f"{bucket}/to")
    shutil.rmtree(tmp_path / "out")

    (tar,) = files.list_files(f"{bucket}/to", (".tar",))
    assert files.size(tar) > 2**31
    rows = shards.read_index(f"{bucket}/to").to_pylist()
    assert len(rows) == count
    for row in rows:
        assert shards.read_members(f"{bucket}/to/shards", row)["rgb.mp4"] == members["rgb.mp4"]


@pytest.mark.skipif(minio.VARIABLE not in os.environ, reason="it needs a real server: make test-buckets")
def test_documented_s3_permissions_suffice_to_annotate_curate_and_train(bucket, s3_server, annotated, monkeypatch):
    files.upload(annotated / "videos" / "good.mp4", f"{bucket}/videos/good.mp4")
    for name, value in minio.limited_key(s3_server, bucket).items():
        monkeypatch.setenv(name, value)
    with pytest.raises(files.StorageError, match="no permission"):
        files.write_whole(f"{bucket}/videos/other.mp4", b"")

    worldreel("annotate", f"{bucket}/videos", f"{bucket}/out", "--inline", *SMALL, KNOWN_FOCAL)
    worldreel("curate", f"{bucket}/out", "--set=keep=flag")
    worldreel("train", f"{bucket}/out", f"{bucket}/run", *ONE_STEP_EACH)

    for folder in ("out", "run"):
        assert "complete" in worldreel("status", f"{bucket}/{folder}")
