"""Every built-in recipe through the real command: where each label comes from, and which licences the clip carries.

Networks are tiny and random, and ViPE is a stand-in in an environment of its own, so the labels themselves mean nothing.
"""

from fnmatch import fnmatch

import pytest

from annotate.cameras.vipe import Vipe
from annotate.depth.geometry_crafter import GeometryCrafter
from pipelines import recipes
from shared import shards
from shared.shards import codecs
from tests.support import scene
from tests.support.command import worldreel
from tests.support.networks import fake_vipe, tiny_networks

SHORT = ("cut.frames=5", "cut.min_frames=5", "cut.fps=24", "cut.height=128", "cut.width=128")
SEA_RAFT = ("flow.gpus=0", "flow.variant=S")
MOGE = ("depth.gpus=0", "depth.num_tokens=400", "motion.gpus=0")
CRAFTER = ("depth.gpus=0", "depth.accept_licence=true", "depth.precision=float32", "depth.max_side_px=64")
VIPE = ("cameras.gpus=0", "cameras.accept_licence=true", "cameras.python={python}", "cameras.weights_dir={folder}")
CAPTION = ("caption.gpus=0", "caption.model={captioner}", "caption.max_tokens=2", "caption.weights_licence=CC0-1.0")

OPTIONS = {
    "embedded": (),
    "light": MOGE,
    "open": (*SEA_RAFT, *MOGE, *CAPTION),
    "paper": (*SEA_RAFT, *CRAFTER, *VIPE, *CAPTION, "motion.gpus=0"),
}
SOURCES = {
    "embedded": {"flow": "dis", "cameras": "flow_ba(dis)", "depth": "multiview(dis)", "motion": "*(dis)"},
    "light": {"flow": "dis", "cameras": "flow_ba(dis*", "depth": "moge2-S", "motion": "*(dis), sam2*"},
    "open": {
        "flow": "sea-raft-s",
        "cameras": "flow_ba(sea-raft-s*",
        "depth": "moge2-L",
        "motion": "*(sea-raft-s), sam2*",
    },
    "paper": {
        "flow": "sea-raft-s",
        "cameras": "vipe-default",
        "depth": "geometry-crafter-determ",
        "motion": "*vipe-default*",
    },
}
LICENCES = {
    "embedded": {"Apache-2.0"},
    "light": {"Apache-2.0", "MIT"},
    "open": {"Apache-2.0", "MIT", "BSD-3-Clause", "CC0-1.0"},
    "paper": {"Apache-2.0", "BSD-3-Clause", "CC0-1.0", Vipe.licence, GeometryCrafter.licence},
}


@pytest.mark.parametrize("name", recipes.ANNOTATE)
def test_each_label_comes_from_the_recipes_own_annotator(name, tmp_path, monkeypatch):
    video = tmp_path / "video.mp4"
    clip = scene.clip("follow", frames=6, height=128, width=128, focal=120.0)
    video.write_bytes(codecs.encode_rgb(clip.rgb, 24.0, crf=14))
    places = {"python": fake_vipe.install(tmp_path / "vipe"), "folder": tmp_path / "weights"}
    has_caption = name in ("open", "paper")
    places["captioner"] = has_caption and tiny_networks.captioner(tmp_path / "captioner")
    options = [option.format(**places) for option in (*SHORT, *OPTIONS[name])]
    tiny_networks.install(recipes.annotate_recipe(name, options), places["folder"], monkeypatch)
    arguments = (f"--recipe={name}", *(f"--set={option}" for option in options))
    worldreel("weights", "check", *arguments)
    worldreel("annotate", video, tmp_path / "out", "--inline", *arguments)
    (row,) = shards.read_index(tmp_path / "out" / "shards").to_pylist()
    sources = dict(row["annotators"])
    assert all(fnmatch(sources[label], pattern) for label, pattern in SOURCES[name].items()), sources
    assert sources["key_flow"] == sources["flow"]
    assert (row["caption"] or "") == ("word word" if has_caption else "")
    assert set(row["annotator_licences"]) == LICENCES[name]
