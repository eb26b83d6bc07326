"""The folder of clips that are generated during training. `test_loop` generates some."""

import re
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


def test_page_lists_the_newest_step_first_and_its_videos_in_the_order_of_the_prompts(tmp_path: Path) -> None:
    videos = [f"{step:08d}-{number}.mp4" for step in (4, 2) for number in range(12)]
    for name in (*videos, "00000004-1 copy.mp4"):
        (tmp_path / name).touch()

    preview.write_page(tmp_path)

    assert re.findall(r"src='(.*?)'", (tmp_path / "index.html").read_text()) == videos


def test_page_shows_the_default_preview_whose_name_has_no_prompt_number(tmp_path: Path) -> None:
    (tmp_path / "00000004.mp4").touch()

    preview.write_page(tmp_path)

    assert "src='00000004.mp4'" in (tmp_path / "index.html").read_text()


def test_page_gives_no_prompt_to_a_video_that_has_none_on_record(tmp_path: Path) -> None:
    """The video of step 2 is from an earlier release, and that of step 6 replaces one that was abandoned."""
    for step, prompt in (4, "a kite"), (6, "abandoned"):
        preview.add_caption(tmp_path / f"{step:08d}-0", preview.Caption(prompt=prompt))
    preview.abandon_after(tmp_path, 4)
    for step in 2, 4, 6:
        (tmp_path / f"{step:08d}-0.mp4").touch()

    preview.write_page(tmp_path)

    headers = re.findall(r"<th>step</th><th>(.*?)</th>", (tmp_path / "index.html").read_text())
    assert headers == ["(prompt not recorded)", "a kite", "(prompt not recorded)"]
