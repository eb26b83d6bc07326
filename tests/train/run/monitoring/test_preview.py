"""The folder of clips that are generated during training. `test_loop` generates some."""

from pathlib import Path

from worldreel.train.run.monitoring import preview


def test_rewinding_a_run_deletes_later_previews_but_keeps_user_files(tmp_path: Path) -> None:
    kept = {"00000002.mp4", "00000004-best.mp4", "00000004 copy.png", "20261229_notes.txt", "00000004.old/index.html"}
    later = {"00000004.mp4", "00000004.png", "00000004/index.html", "00000006-1.mp4", "00000006-1/index.html"}
    for name in (*kept, *later, "index.html"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).touch()

    preview.abandon_after(tmp_path, 2)

    assert {str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*") if path.is_file()} == kept
