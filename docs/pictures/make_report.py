"""Takes the screenshot of the report for docs/curate.md.

make docs-check PAGES=docs/curate.md
cd build/docs-inputs && python ../../docs/pictures/make_report.py out
"""

import io
import sys
import tempfile
from pathlib import Path

from PIL import Image

sys.path.insert(0, str(Path(__file__).resolve().parents[2]))
from tests.support.browser import Browser

NUM_CLIPS = 2
STRIPS_ARE_SHOWN = f"articles.slice(0, {NUM_CLIPS}).every((article) => article.querySelector('img').naturalWidth)"


def main(dataset: str) -> None:
    with tempfile.TemporaryDirectory() as profile, Browser(Path(profile), width=1280, height=1200) as browser:
        browser.open(Path(dataset, "report", "index.html").resolve().as_uri())
        browser.wait(STRIPS_ARE_SHOWN)
        bottom = browser.box(f"article:nth-child({NUM_CLIPS})")["bottom"]
        image = Image.open(io.BytesIO(browser.screenshot())).convert("RGB")
    image.crop((0, 0, image.width, round(bottom) + 6)).save(Path(__file__).with_name("report.webp"), quality=75)


if __name__ == "__main__":
    main(*sys.argv[1:])
