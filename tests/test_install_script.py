"""`constraints/install.py` checks Python and picks the build of torch, and the lock holds every dependency."""

import importlib.util
import os
import re
import sys
import tomllib
import venv
import zipfile
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pip
import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name
from packaging.version import Version

ROOT = Path(__file__).resolve().parents[1]


@pytest.fixture
def script(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """Loads the install script as if on Linux without a GPU, in an empty environment with only a local pip index."""
    spec = importlib.util.spec_from_file_location("install", ROOT / "constraints/install.py")
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)

    venv.create(tmp_path / "venv", symlinks=True)
    (packages,) = tmp_path.glob("venv/lib/*/site-packages")
    (packages / "pip").symlink_to(Path(pip.__file__).parent)

    module.sys = SimpleNamespace(**vars(sys))
    module.sys.platform = "linux"
    module.sys.executable = str(tmp_path / "venv/bin/python")
    module.PCI_DEVICES = tmp_path / "pci"

    for name in list(os.environ):
        if name.startswith("PIP_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
    monkeypatch.setenv("PIP_DISABLE_PIP_VERSION_CHECK", "1")
    monkeypatch.setenv("PIP_INDEX_URL", (tmp_path / "own/cpu").as_uri())
    monkeypatch.setenv("PATH", str(tmp_path))
    return module


def read_lock() -> dict[str, str]:
    return dict(re.findall(r"^([\w.-]+)[<=]=(\S+)", (ROOT / "constraints/cpu.txt").read_text(), re.M))


def offer_torch(index: Path) -> None:
    """Puts a CPU build into an index. It installs one file, which is named after the index."""
    folder = index / "cpu" / "torch"
    folder.mkdir(parents=True)
    version = f"{read_lock()['torch']}+cpu"
    name = f"torch-{version}"
    with zipfile.ZipFile(folder / f"{name}-py3-none-any.whl", "w") as wheel:
        wheel.writestr(f"torch/{index.name}", "")
        wheel.writestr(f"{name}.dist-info/METADATA", f"Metadata-Version: 2.1\nName: torch\nVersion: {version}\n")
        wheel.writestr(f"{name}.dist-info/WHEEL", "Wheel-Version: 1.0\nRoot-Is-Purelib: true\n")
        wheel.writestr(f"{name}.dist-info/RECORD", "")
    (folder / "index.html").write_text(f'<a href="{name}-py3-none-any.whl">torch</a>')


@pytest.mark.slow
@pytest.mark.parametrize(("offering", "taken"), [(["own", "pytorch"], ["own"]), (["pytorch"], ["pytorch"]), ([], [])])
def test_installer_takes_cpu_torch_from_the_first_package_index_that_has_it(script, tmp_path, offering, taken):
    for name in offering:
        offer_torch(tmp_path / name)
    script.install_torch((tmp_path / "pytorch").as_uri())
    assert [path.name for path in tmp_path.glob("venv/lib/*/site-packages/torch/*")] == taken


@pytest.mark.parametrize(
    ("report", "build"),
    [
        ("580.65.06, 8.9", "default"),
        ("550.54.15, 8.9", "cu126"),
        ("580.65.06, 7.0", "cu126"),
        ("570.86.10, 10.0", "cu129"),
        ("580.65.06, 12.0", "default"),
        ("has failed", "cpu"),
    ],
)
def test_installer_picks_the_torch_build_for_the_gpu_driver_and_compute_capability(script, tmp_path, report, build):
    program = tmp_path / "nvidia-smi"
    program.write_text(f"#!/bin/sh\necho '{report}'\n")
    program.chmod(0o755)
    assert script.choose_build() == build


def test_the_lock_keeps_the_torch_that_an_older_driver_gets(script, monkeypatch):
    tried = []
    monkeypatch.setattr(script, "choose_build", lambda: "cu126")
    monkeypatch.setattr(script, "try_install", lambda requirement: tried.append(requirement) or True)
    script.install_torch("")

    version = Version(tried[0].removeprefix("torch=="))
    assert version < Version("2.15"), "which has no build for CUDA 12"
    lines = (ROOT / "constraints/cpu.txt").read_text().splitlines()
    (torch,) = (line for line in lines if re.match(r"(torch|triton)[<=]", line))
    assert version in Requirement(torch).specifier


@pytest.mark.parametrize("minor", [13, 15])
def test_installer_rejects_an_unsupported_python_version(script, tmp_path, minor):
    script.sys.version_info = (3, minor, 0)
    with pytest.raises(SystemExit, match=f"is Python 3.{minor}, expected 3.14"):
        script.create_venv(str(tmp_path / "new"))


def test_installer_says_how_to_install_a_missing_venv_module(script, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "ensurepip", None)
    with pytest.raises(SystemExit, match=r"apt install python3\.\d+-venv"):
        script.create_venv(str(tmp_path / "new"))


def test_the_lock_has_an_allowed_version_of_every_dependency():
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    locked = read_lock()
    for group in (project["dependencies"], *project["optional-dependencies"].values()):
        for requirement in map(Requirement, group):
            assert locked[canonicalize_name(requirement.name)] in requirement.specifier
