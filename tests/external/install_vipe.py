"""Installs ViPE into a new environment without compiling it: `python install_vipe.py FOLDER`.

The environment borrows torch and the other large packages from the Python that runs this script. Whenever its own
Python starts, it loads the stand-ins in `vipe_on_cpu/`.
"""

import os
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

HERE = Path(__file__).resolve().parent
VIPE = "nvidia-vipe==1.2.0"
DEPENDENCIES = ("einops", "hydra-core", "imageio[ffmpeg]", "setuptools>=77")
"""What ViPE needs besides worldreel's own dependencies, if its networks and its viewers do not run.

It gets our OpenEXR, because the older one that it asks for has no wheel for our Python.
"""


def install(folder):
    if sys.platform != "linux":
        sys.exit("ViPE needs Linux.")

    venv.create(folder, clear=True, symlinks=True, with_pip=True)
    pip_install = [folder / "bin" / "python", "-m", "pip", "install", "--quiet"]
    own_packages_only = os.environ | {"PYTHONPATH": ""}
    subprocess.run([*pip_install, *DEPENDENCIES], env=own_packages_only, check=True)

    # If pip cached this build, a later installation for a GPU would lack the extension too.
    options = ("--no-cache-dir", "--no-deps", "--no-build-isolation")
    without_compiler = os.environ | {"PYTHONPATH": str(HERE / "no_compiler"), "USE_SYSTEM_EIGEN": "1"}
    subprocess.run([*pip_install, *options, VIPE], env=without_compiler, check=True)

    (site_packages,) = folder.glob("lib/python*/site-packages")
    lines = (sysconfig.get_path("purelib"), str(HERE / "vipe_on_cpu"), "import stand_ins; stand_ins.install()")
    (site_packages / "vipe_on_cpu.pth").write_text("\n".join(lines) + "\n")


if __name__ == "__main__":
    install(Path(sys.argv[1]))
