"""Records the README's animation from a page of `worldreel look`. The view sways once while the clip plays once.

python -m docs.pictures.living_room room.mp4
worldreel annotate room.mp4 room --recipe light --set cut.height=384 --set cut.width=576 \
    --set "depth={kind: transformers, model: Intel/zoedepth-nyu-kitti}"
worldreel curate room
worldreel look room
python docs/pictures/make.py look/index.html docs/pictures/look.webp
"""

import io
import json
import sys
import tempfile
from pathlib import Path

from PIL import Image

sys.path.insert(0, str(Path(__file__).parents[2]))
from tests.support.browser import Browser

# Sets the height of the picture, and stops the page from drawing faster, coarser frames.
SET_UP = """
  document.querySelector(".stage").style.setProperty("--tallest", "480px");
  window.drawInFull = stages[0].draw.bind(stages[0], true);
  stages[0].draw = () => {};
  true
"""
FRAME = """(async (t) => {{
  const {{ video, clip }} = stages[0], shown = new Promise((done) => video.requestVideoFrameCallback(done));
  Object.assign(view, {{ touched: true, pitch: 0.06, yaw: 0.22 * Math.sin(2 * Math.PI * t / frames) }});
  seek(t);
  await shown;
  drawInFull();
  const {{ x, y, width, height }} = document.getElementById("stages").getBoundingClientRect();
  return [x, y, x + width, y + height];
}})({t})"""


def main(page: str, to: str) -> None:
    """Writes the animation to the file `to`."""
    images = []
    with tempfile.TemporaryDirectory() as profile, Browser(Path(profile), width=1040, height=680) as browser:
        browser.open(f"{Path(page).resolve().as_uri()}#1")
        browser.run(SET_UP)
        frames, fps = json.loads(browser.run("JSON.stringify([frames, CLIPS[0].fps])"))
        for t in range(frames):
            box = browser.run(FRAME.format(t=t))
            images.append(Image.open(io.BytesIO(browser.screenshot())).convert("RGB").crop([round(x) for x in box]))
    first, *rest = images
    first.save(to, save_all=True, append_images=rest, duration=round(1000 / fps), loop=0, quality=55, method=4)
    print(f"{to}: {Path(to).stat().st_size / 1e6:.2f} MB")


if __name__ == "__main__":
    main(*sys.argv[1:])
