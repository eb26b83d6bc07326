"""A headless Chromium driven through its debugging pipe: no port, no package."""

import base64
import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

CHROMIUM = next(filter(None, map(shutil.which, ("chromium", "chromium-browser", "google-chrome"))), None)
FLAGS = (
    "--headless=new", "--disable-gpu", "--use-gl=angle", "--use-angle=swiftshader", "--enable-unsafe-swiftshader",
    "--remote-debugging-pipe", "--no-first-run", "--disable-background-networking", "--hide-scrollbars",
    "--autoplay-policy=no-user-gesture-required",
)  # fmt: skip
KEY_CODES = {"Tab": 9, "Enter": 13, "Escape": 27, "ArrowLeft": 37, "ArrowUp": 38, "ArrowRight": 39, "ArrowDown": 40}
"""Without its code, a key reaches the page's scripts, but the browser itself does nothing with it."""


class Browser:
    """A headless Chromium. It logs the URLs of its pages in `requests`, and their JavaScript errors in `errors`."""

    def __init__(self, profile: Path, width: int = 1280, height: int = 800, scale: float = 1) -> None:
        """Starts Chromium with the profile folder `profile`, and attaches to its page through the debugging pipe."""
        assert CHROMIUM is not None
        self.profile = profile
        self.requests = list[str]()
        self.errors: list[str] = []
        self._rest = b""
        self._number = 0
        browser_in, self._out = os.pipe()
        self._in, browser_out = os.pipe()

        def hand_over() -> None:  # Chromium reads commands from 3 and answers on 4
            ends = os.dup(browser_in), os.dup(browser_out)  # they may be 3 or 4 themselves
            for descriptor, end in zip((3, 4), ends):
                os.dup2(end, descriptor)

        as_root = ["--no-sandbox"] if os.geteuid() == 0 else []  # it does not start otherwise
        command = [CHROMIUM, *FLAGS, *as_root, f"--user-data-dir={profile}", "about:blank"]
        self._process = subprocess.Popen(
            command, preexec_fn=hand_over, close_fds=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
        )
        os.close(browser_in)
        os.close(browser_out)

        self._session: str | None = None
        target = next(t for t in self.send("Target.getTargets")["targetInfos"] if t["type"] == "page")
        self.switch_to(target["targetId"])
        self.send("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(profile))
        self.size(width, height, scale)

    def new_tab(self) -> None:
        """Opens an empty tab of the default size, and switches to it."""
        self.switch_to(self.send("Target.createTarget", url="about:blank")["targetId"])
        self.size(1280, 800)

    def switch_to(self, tab: str) -> None:
        """Brings a tab to the front, and sends all later commands to it. `self.tab` is the tab in front."""
        self.tab = tab
        self._session = self.send("Target.attachToTarget", targetId=tab, flatten=True)["sessionId"]
        for domain in ("Page", "Runtime", "Network"):
            self.send(f"{domain}.enable")
        self.send("Page.bringToFront")

    def size(self, width: int, height: int, scale: float = 1) -> None:
        self.send(
            "Emulation.setDeviceMetricsOverride",
            width=width, height=height, deviceScaleFactor=scale, mobile=width < 700,
        )  # fmt: skip
        self.send("Emulation.setTouchEmulationEnabled", enabled=width < 700)

    def open(self, uri: str, ready: str = "document.body?.dataset.ready") -> None:
        self.send("Page.navigate", url="about:blank")
        self.requests.clear()
        self.send("Page.navigate", url=uri)
        self.wait(ready)

    def wait(self, condition: str, seconds: float = 60, until: Callable[[], bool] = lambda: True) -> None:
        """Waits until both the JavaScript expression `condition` and the callback `until` are true."""
        end = time.monotonic() + seconds
        while not self._holds(condition) or not until():
            if time.monotonic() > end:
                raise TimeoutError(f"{condition} did not come true; the page said {self.errors}")
            time.sleep(0.05)

    def _holds(self, condition: str) -> bool:
        try:
            return self.run(f"Boolean({condition})")
        except RuntimeError as error:
            if "navigated" in str(error):  # the page was replaced before it could answer
                return False
            raise

    def run(self, script: str) -> Any:
        """Evaluates JavaScript in the page and returns its value, awaiting it if it is a promise."""
        answer = self.send("Runtime.evaluate", expression=script, awaitPromise=True, returnByValue=True)
        if "exceptionDetails" in answer:
            raise RuntimeError(answer["exceptionDetails"].get("exception", {}).get("description", answer))
        return answer["result"].get("value")

    def key(self, *keys: str) -> None:
        """Presses and releases each key in turn."""
        for key in keys:
            text = key if len(key) == 1 else "\r" * (key == "Enter")
            code = KEY_CODES.get(key) or (ord(key.upper()) if (key.isalnum() and len(key) == 1) or key == " " else 0)
            self.send("Input.dispatchKeyEvent", type="keyDown", key=key, windowsVirtualKeyCode=code, text=text)
            self.send("Input.dispatchKeyEvent", type="keyUp", key=key, windowsVirtualKeyCode=code)

    def box(self, selector: str) -> dict[str, float]:
        """Returns the place of an element in the window, as `getBoundingClientRect` gives it."""
        return self.run(f"document.querySelector({json.dumps(selector)}).getBoundingClientRect().toJSON()")

    def point_at(self, selector: str) -> None:
        self.send("Input.dispatchMouseEvent", type="mouseMoved", **self._center(selector))

    def click(self, selector: str) -> None:
        """Clicks with the mouse where an element is. This hits whatever covers it."""
        center = self._center(selector)
        for kind in ("mouseMoved", "mousePressed", "mouseReleased"):
            self.send("Input.dispatchMouseEvent", type=kind, button="left", clickCount=1, **center)

    def tap(self, selector: str) -> None:
        self.send("Input.dispatchTouchEvent", type="touchStart", touchPoints=[self._center(selector)])
        self.send("Input.dispatchTouchEvent", type="touchEnd", touchPoints=[])

    def _center(self, selector: str) -> dict[str, float]:
        box = self.box(selector)
        return {"x": box["x"] + box["width"] / 2, "y": box["y"] + box["height"] / 2}

    def screenshot(self, whole: bool = False) -> bytes:
        """Returns a PNG of the visible area, or of the whole page."""
        return base64.b64decode(self.send("Page.captureScreenshot", captureBeyondViewport=whole)["data"])

    def send(self, method: str, **params: Any) -> dict[str, Any]:
        """Sends a DevTools command and returns its result, logging the events that arrive in the meantime."""
        self._number += 1
        message = {"id": self._number, "method": method, "params": params}
        if self._session and not method.startswith(("Target.", "Browser.")):
            message["sessionId"] = self._session
        os.write(self._out, json.dumps(message).encode() + b"\0")

        while (answer := self._read()).get("id") != self._number:
            self._note(answer)
        if "error" in answer:
            raise RuntimeError(f"{method}: {answer['error']}")
        return answer["result"]

    def _read(self) -> dict[str, Any]:
        """Reads the next null-terminated JSON message from Chromium's debugging pipe."""
        while b"\0" not in self._rest:
            data = os.read(self._in, 1 << 16)
            if not data:
                raise RuntimeError("Chromium ended")
            self._rest += data
        line, self._rest = self._rest.split(b"\0", 1)
        return json.loads(line)

    def _note(self, event: dict[str, Any]) -> None:
        if event.get("method") == "Network.requestWillBeSent":
            self.requests.append(event["params"]["request"]["url"])
        if event.get("method") == "Runtime.exceptionThrown":
            self.errors.append(event["params"]["exceptionDetails"].get("exception", {}).get("description", "?"))
        if event.get("method") == "Runtime.consoleAPICalled" and event["params"]["type"] == "error":
            self.errors.append(str(event["params"]["args"]))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._process.terminate()
        self._process.wait(10)
        os.close(self._in)
        os.close(self._out)
