"""The overview of a run describes the stored clips beside the samples that training takes from them."""

import pytest

from tests.support.command import terminal_output
from tests.support.training import corpus

pytestmark = pytest.mark.slow


def dry_run(folder, sample_frames, *options, **columns):
    """Returns the output of a dry run on six clips of 17 frames. The first three belong to the dataset `a`."""
    dataset_folder = corpus.write(folder / "out", frames=17, height=16, width=32, **columns)
    sizes = f"--set=sizes=[{{frames: {sample_frames}, height: 16, width: 32}}]"
    return terminal_output("train", dataset_folder, folder / "run", "--dry-run", sizes, *options)


def test_the_overview_says_that_samples_are_shorter_than_the_clips(tmp_path):
    printed = dry_run(tmp_path, 9)

    assert "sampled as 9 frames" in printed
    assert "17 frames of 16x32 pixels" in printed
    assert "note:" not in printed


def test_the_overview_counts_mixed_frame_rates(tmp_path):
    printed = dry_run(tmp_path, 17, fps=lambda row: (15, 15, 15, 15, 29.97, 30)[row])

    assert "15 fps (4 clips), 30 fps (2 clips)" in printed
    assert "curate with `--set fps=15`" in printed


def test_dry_run_reports_frame_rates_only_of_the_clips_used_for_training(tmp_path):
    printed = dry_run(
        tmp_path,
        17,
        "--set=mixture={a: 1}",
        fps=lambda row: 30 if row < 2 else 10,
        split=lambda row: "test" if row == 2 else "train",
    )

    assert "17 frames of 16x32 pixels at 30 fps" in printed
    assert "--set fps" not in printed


def test_dry_run_suggests_no_filter_for_rates_that_the_filter_cannot_tell_apart(tmp_path):
    assert "--set fps" not in dry_run(tmp_path, 17, fps=lambda row: 25 if row else 24)
