"""The stability benchmark sees no change in exact labels of an edited video, and sees each error that is planted."""

from dataclasses import replace

import numpy as np
import pytest

from tests.benchmarks.stability import edits, report
from tests.benchmarks.stability.changes import Change, measure_changes, measure_static_share
from tests.benchmarks.stability.edits import Excerpt
from tests.benchmarks.stability.outcome import GRID, LABELS, Outcome
from tests.support import cards
from worldreel.shared.clip import Motion
from worldreel.shared.source_map import SourceMap

SELECTED = {"keep": True, "weight": 1.0, "trusted": ["video", *LABELS]}
STEP, TURN = np.array((0.05, 0.01, 0.02)), np.array((0.3, 1.5, 0.4))


def film(side=1):
    """Films a card that passes on the left, or the mirror image of that world if `side` is -1."""
    card = cards.Card(2, x=tuple(sorted((-0.9 * side, -0.2 * side))), y=(-0.5, 0.4), speed=0.02 * side)
    clip = cards.film((cards.Card(5), card), cards.path(STEP * (side, 1, 1), TURN * (1, side, side)))
    size = clip.shape[1:]
    return clip.with_(motion=Motion.of_masks(clip.depth.z < 3, "true"), source_map=SourceMap.centered(size, size))


@pytest.fixture(scope="module")
def clip():
    return film()


@pytest.fixture(scope="module")
def excerpt(clip):
    return Excerpt.of(clip.rgb, 8.0)


@pytest.fixture(scope="module")
def exact(clip, excerpt):
    return Outcome.of(clip, SELECTED, excerpt)


def largest_change(before, after):
    return max(change.size for change in measure_changes(before, after).values())


def test_mirrored_world_gives_the_same_outcome(excerpt, exact):
    mirrored = film(side=-1)

    assert largest_change(exact, Outcome.of(mirrored, SELECTED, edits.mirror(excerpt, None))) < 0.1
    assert largest_change(exact, Outcome.of(mirrored, SELECTED, excerpt)) > 1


def test_reversed_labels_give_the_same_outcome(clip, excerpt, exact):
    poses = clip.cameras.world_from_cam
    backward = clip.with_(
        cameras=replace(clip.cameras, world_from_cam=np.linalg.inv(poses[-1]) @ poses[::-1]),
        depth=replace(clip.depth, z=3 * clip.depth.z[::-1]),
        motion=Motion.of_masks(clip.motion.dynamic[::-1], "true"),
    )

    assert largest_change(exact, Outcome.of(backward, SELECTED, edits.reverse(excerpt, None))) < 1e-3


def test_cropped_bars_give_the_same_outcome(clip, excerpt, exact):
    barred = edits.add_bars(excerpt, np.random.default_rng(0))
    (x, y), (height, width) = barred.corner, clip.shape[1:]
    mapping = SourceMap.centered(barred.frames.shape[1:3], (height, width), (x, y, x + width, y + height))

    assert largest_change(exact, Outcome.of(clip.with_(source_map=mapping), SELECTED, barred)) < 0.1


def with_path(poses, centers):
    changed = poses.copy()
    changed[:, :3, 3] = centers
    return changed


TOP = np.indices(GRID)[0] < GRID[0] // 5
ERRORS = {
    "no turn": ("cameras", "world_from_cam", lambda poses: with_path(cards.path(), poses[:, :3, 3])),
    "no travel": ("cameras", "world_from_cam", lambda poses: with_path(poses, 0)),
    "backward": ("cameras", "world_from_cam", lambda poses: with_path(poses, -poses[:, :3, 3])),
    "other direction": ("cameras", "world_from_cam", lambda poses: with_path(poses, poses[:, 2::-1, 3])),
    "longer path": ("depth", "world_from_cam", lambda poses: with_path(poses, 3 * poses[:, :3, 3])),
    "no depth": ("coverage", "z", np.zeros_like),
    "half the image": ("crop", "is_shown", lambda is_shown: is_shown & (np.indices(GRID)[1] < GRID[1] // 2)),
    "long lens": ("cameras", "focal_px", lambda focal: 1.4 * focal),
    "zoom": ("cameras", "focal_px", lambda focal: focal * np.linspace(1, 1.1, len(focal))),
    "far top": ("depth", "z", lambda z: z * (1 + 9 * TOP)),
    "no object": ("dynamic", "dynamic", np.zeros_like),
    "unknown sky": ("unknown", "static", lambda static: static & ~TOP),
}


@pytest.mark.parametrize("error", ERRORS)
def test_planted_error_changes_its_label_whichever_outcome_has_it(error, exact):
    label, name, spoil = ERRORS[error]
    wrong = replace(exact, **{name: spoil(getattr(exact, name))})

    for pair in ((exact, wrong), (wrong, exact)):
        changed = {label for label, change in measure_changes(*pair).items() if change.size > 1}
        assert changed - {"unknown"} == {label} - {"unknown"}
        assert label in changed


def test_other_flags_and_frames_are_listed_but_change_no_label(exact):
    changes = measure_changes(exact, replace(exact, flags="zoom", frames=exact.frames[:5]))

    assert {name for name, change in changes.items() if change.size > report.ROUNDING} == {"flags", "frames"}
    assert max(change.size for change in changes.values()) < 1


def test_labels_under_a_graphic_are_not_compared_but_must_not_be_static(exact):
    covered = replace(exact, dynamic=exact.dynamic | TOP, static=exact.static & ~TOP)

    assert measure_changes(exact, covered, TOP)["dynamic"].size == 0
    assert measure_static_share(covered, TOP) == 0
    assert measure_static_share(exact, TOP) > 0.9


def test_outcome_survives_the_cache(exact, tmp_path):
    for outcome in (exact, Outcome(verdict="no clip")):
        outcome.save(tmp_path / "a.npz")
        loaded = Outcome.load(tmp_path / "a.npz")

        assert loaded.trusted == outcome.trusted
        np.testing.assert_equal(vars(loaded), vars(outcome))


def compare(video, size, before=LABELS, after=LABELS):
    outcomes = {"before": Outcome(verdict="kept", trusted=before), "after": Outcome(verdict="kept", trusted=after)}
    return report.Comparison(video=video, edit="dim", **outcomes, changes={"depth": Change(size, "off")}, images=())


def test_table_of_edits_counts_a_change_as_unnoticed_only_if_curate_trusts_it_both_times():
    comparisons = [compare("a", 2), compare("b", 2, after=()), compare("c", 2, before=()), compare("d", 0.9)]
    comparisons.append(compare("e", 0, after=()))

    head, _, total = (line.split() for line in report.tabulate_edits(comparisons).splitlines())

    counts = dict(zip(head, total))
    assert [counts[name] for name in ("videos", "cameras", "depth", "verdict")] == ["5", "0", "3", "3"]
    assert [counts[name] for name in ("unnoticed", "lost", "gained")] == ["1", "2", "1"]


def test_table_of_commits_begins_with_the_largest_change():
    comparisons = [compare("same", 0), compare("small", 0.5), compare("large", 3), compare("verdict", 0, after=())]

    _, *rows, summary = report.tabulate_commits(comparisons, "abc").splitlines()

    assert [row.split()[0] for row in rows] == ["large", "verdict", "small"]
    assert summary.startswith("3 of 4 clips differ from abc, and 2 of them")


def test_edits_depend_on_the_seed_and_the_name_of_the_video(excerpt):
    def sample(name, seed):
        return edits.sample_edits(excerpt, name, seed, ["banner"], 1)["banner"].frames

    assert (sample("a", 0) == sample("a", 0)).all()
    assert (sample("a", 0) != sample("a", 1)).any()
    assert (sample("a", 0) != sample("b", 0)).any()


@pytest.mark.parametrize("kind", ["banner", "graphic", "text"])
def test_graphic_changes_the_pixels_that_it_says_it_hides(kind, excerpt):
    for seed in range(5):
        edited = edits.EDITS[kind](excerpt, np.random.default_rng(seed))
        difference = np.abs(edited.frames - np.float32(excerpt.frames)).mean((0, 3))

        assert difference[edited.painted].mean() > 20 * difference[~edited.painted].mean()
