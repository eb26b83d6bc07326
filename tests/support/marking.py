"""What a reviewer sees and does on a page with the buttons for marks."""

from pathlib import Path

from .browser import Browser


def pressed(browser: Browser) -> dict[str, set[str]]:
    """Returns the marks whose buttons are pressed, for each clip that has some."""
    marks: dict[str, set[str]] = {}
    for clip, mark in browser.run("""
        [...document.querySelectorAll(".marks [aria-pressed=true]")].map((button) =>
            [button.parentNode.dataset.clip, button.dataset.mark])
    """):
        marks.setdefault(clip, set()).add(mark)
    return marks


def click(browser: Browser, clip: str, mark: str) -> None:
    browser.run(f"""document.querySelector('.marks[data-clip="{clip}"] [data-mark="{mark}"]').click()""")


def save(browser: Browser, to: Path) -> Path:
    """Saves the reviews with their key, and moves the download to `to`."""
    download = browser.profile / "reviews.json"
    browser.key("s")
    browser.wait("true", until=lambda: download.exists() and download.stat().st_size > 0)
    return download.rename(to)
