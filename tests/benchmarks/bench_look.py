"""The page of a clip: how large it is, how long it takes to make, and how smoothly it rotates without a GPU.

    python tests/benchmarks/bench_look.py [--folder DIR]

A simulated room, 49 frames of 240x368, in a window of 1280x800 of a headless Chromium that renders in software.
"""

import argparse
import tempfile
import time
from pathlib import Path

from tests.support.browser import CHROMIUM, Browser
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.pipelines.export import viewer

ROTATE = """(async () => {  // frames a second over three seconds, once the page has found out what this machine can draw
  const gl = stages[0].gl, pixel = new Uint8Array(4), rotate = async (seconds) => {
    let frames = 0;
    for (const start = performance.now(); performance.now() - start < 1000 * seconds; frames++) {
      view.yaw += 0.02;
      redraw();
      await new Promise(requestAnimationFrame);
      gl.readPixels(0, 0, 1, 1, gl.RGBA, gl.UNSIGNED_BYTE, pixel);  // waits until it is drawn
    }
    return frames / seconds;
  };
  await rotate(3);
  return [await rotate(3), stages[0].share];
})()"""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--folder", type=Path, help="where to leave the page")
    folder = parser.parse_args().folder or Path(tempfile.mkdtemp())
    clip = rooms.clip(7, frames=49, height=240, width=368)
    start = time.monotonic()
    used = time.process_time()
    page = viewer.show(clip, str(folder))
    print(
        f"{page.stat().st_size / 1e6:.1f} MB, made in {time.monotonic() - start:.1f} s ({time.process_time() - used:.1f} CPU s)"
    )
    if CHROMIUM is None:
        print("no Chromium on PATH: how smoothly it rotates was not measured")
        return
    with Browser(Path(tempfile.mkdtemp())) as browser:
        browser.open(f"{page.as_uri()}#5")
        rate, share = browser.run(ROTATE)
        print(f"rotates at {rate:.0f} frames a second at a detail of {share:.0%}; at rest it draws everything")


if __name__ == "__main__":
    main()
