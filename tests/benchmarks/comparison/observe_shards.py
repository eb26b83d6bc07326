"""Writes shards, and records the names, the order and the bytes of their members, and the clips that they give back."""

import shutil
import tarfile
from pathlib import Path

from tests.benchmarks.comparison import full_clip, record
from tests.benchmarks.comparison.record import Record, as_array
from tests.support.observing import list_fields, prepare
from worldreel import AnnotatedClip
from worldreel.shared import shards
from worldreel.shared.shards import Store

FOLDER = Path("written")
CUTS = {"cut at a latent frame": (4, 10), "cut between latent frames": (3, 12)}
"""The first and last frames of cut clips. Only a cut that starts at a latent frame keeps the `key_` arrays."""
ANNOTATE = ("--recipe=embedded", "--inline", "--set=source.frames=9", "--set=cut={frames: 9, height: 64, width: 96}")


def observe_tar(name: str, path: Path) -> Record:
    with tarfile.open(path) as tar:
        members = {member.name: as_array(tar.extractfile(member).read()) for member in tar}
    return {
        f"{name}: tar": {"order": " ".join(members), "bytes": as_array(path.read_bytes())},
        f"{name}: members": members,
    }


def observe_clip(name: str, clip: AnnotatedClip, store: Store, truth: str = "") -> Record:
    """Writes a shard of one clip, and reads it again. `truth` names the source whose labels are ground truth."""
    members = shards.encode(clip, store, truth)
    shards.write_shard(str(FOLDER), "clip", [(clip.id, members, shards.index_row(clip))])

    seen = observe_tar(name, FOLDER / "clip.tar")
    (stored,) = shards.read_clips(str(FOLDER))
    seen[f"{name}: read again"] = dict(list_fields(stored))
    shutil.rmtree(FOLDER)
    return seen


def observe_annotate() -> Record:
    """Records the shard that `annotate` writes for two synthetic rooms, which come with exact labels."""
    prepare("annotate", "rooms:2", FOLDER, *ANNOTATE)
    (path,) = FOLDER.glob("shards/*.tar")
    seen = observe_tar("annotate", path)
    shutil.rmtree(FOLDER)
    return seen


def observe() -> Record:
    clip = full_clip.make_full_clip()
    with_estimated_flow = clip.with_(provenance={"flow": {"labels": ["flow", "key_flow"]}})

    seen = observe_clip("full clip", clip, Store())
    seen |= observe_clip("ground truth", clip, Store(), truth=full_clip.SOURCE)
    seen |= observe_clip("estimated flow", with_estimated_flow, Store())
    seen |= observe_clip("plain codec", clip, Store(codec="plain"))
    seen |= observe_clip("dense pointmaps", clip.with_(points=None), Store(pointmaps="dense"))
    for name, (first, last) in CUTS.items():
        cut = clip.cut(first, last)
        seen[f"{name}: before writing"] = dict(list_fields(cut))
        seen |= observe_clip(name, cut, Store())
    return seen | observe_annotate()


if __name__ == "__main__":
    record.save(observe())
