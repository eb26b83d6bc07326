"""worldreel lives beside a project with its own `train.py`, `shared/` and `pipelines/`, however it was installed."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest
from hatchling.builders.wheel import WheelBuilder

from worldreel_old_imports import PACKAGES

ROOT = Path(__file__).resolve().parents[1]
THEIRS = """
import pipelines.jobs, shared.errors, train
assert train.OWNER == shared.errors.OWNER == pipelines.jobs.OWNER == "user"
"""
OURS = """
import sys
before = list(sys.path)
import worldreel.pipelines.cli, worldreel.train.extensions
from worldreel.shared.errors import InputError
assert sys.path == before
"""
OLD_NAMES = """
from shared.errors import InputError
import train.extensions
import worldreel.shared.errors, worldreel.train.extensions
assert InputError is worldreel.shared.errors.InputError
assert train.extensions is worldreel.train.extensions
assert train.extensions.__spec__.name == "worldreel.train.extensions"
"""
WHOLE_API = """
if __name__ == "__main__":
    from torch.utils.data import DataLoader

    out, run = sys.argv[1:]
    clip = next(worldreel.read_clips(out))
    (labeled,) = worldreel.label(clip.rgb, recipe="embedded", options=["cameras.horizontal_fov_deg=56"])
    assert labeled.cameras is not None
    loader = DataLoader(worldreel.ClipDataset(out), num_workers=1, multiprocessing_context="spawn")
    assert {batch["id"][0] for batch in loader} == {item["id"] for item in worldreel.stream_clips(out)} != set()
    (generated,) = worldreel.generate([(clip.rgb[0], "a room")], "generated", run=run, steps=1)
    assert generated.depth is not None
"""

TYPED = """
import worldreel
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip

clip: AnnotatedClip = next(worldreel.read_clips("out"))
same: worldreel.AnnotatedClip = next(shards.read_clips("out"))
wrong: str = clip.fps
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not (ROOT / "worldreel.py").exists(), reason="building a wheel needs the checkout"),
]


@pytest.fixture(scope="module", params=["standard", "editable", "git"])
def python(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Installs worldreel in a new virtual environment that borrows our dependencies, and returns its interpreter."""
    folder = tmp_path_factory.mktemp(request.param)
    venv.create(folder, symlinks=True)
    (site,) = folder.glob("lib/*/site-packages")
    if request.param == "git":
        install_from_git(site, tmp_path_factory.mktemp("repository"))
    else:
        (wheel,) = WheelBuilder(str(ROOT)).build(directory=str(folder), versions=[request.param])
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(site)
    (site / "zz_dependencies.pth").write_text(sysconfig.get_path("purelib"))
    shutil.copy(ROOT / "tests/support/processes/startup/sitecustomize.py", site)  # for faster starts without PYTHONPATH
    return folder / "bin" / "python"


def install_from_git(site: Path, repository: Path) -> None:
    """Commits the source as it is now to a new repository, and lets pip install it from that address."""
    run(repository, "git", "init", "--bare")
    run(repository, "git", "config", "core.compression", "0")  # compressing the bundled weights takes seconds
    git = (
        "git",
        f"--git-dir={repository}",
        "--work-tree=.",
        "-c",
        "user.name=test",
        "-c",
        "user.email=test@example.com",
    )
    run(ROOT, *git, "add", *PACKAGES, ":(glob)*.py", "pyproject.toml", "README.md", "LICENSE")
    run(ROOT, *git, "commit", "--no-gpg-sign", "--message=Source")
    offline = ("--no-index", "--no-deps", "--no-build-isolation", "--no-compile")
    run(site, sys.executable, "-m", "pip", "install", *offline, f"--target={site}", f"git+{repository.as_uri()}")


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A user's project with a module, a package, and a folder without `__init__.py` that have our names."""
    for name in ("train.py", "shared/__init__.py", "shared/errors.py", "pipelines/jobs.py"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("OWNER = 'user'")
    return tmp_path


def run(folder: Path, *command: object) -> subprocess.CompletedProcess[str]:
    environment = {name: value for name, value in os.environ.items() if name not in ("PYTHONPATH", "PYTHONSAFEPATH")}
    process = subprocess.run(list(map(str, command)), cwd=folder, env=environment, capture_output=True, text=True)
    assert process.returncode == 0, process.stderr
    return process


@pytest.mark.parametrize("code", [THEIRS + OURS, OURS + THEIRS], ids=["theirs first", "ours first"])
def test_worldreel_does_not_shadow_a_users_modules_of_the_same_name(python: Path, project: Path, code: str) -> None:
    run(project, python, "-c", code)


@pytest.mark.parametrize("name", ["shared.shards", "pipelines.cli"])
def test_a_users_package_gets_none_of_our_modules(python: Path, project: Path, name: str) -> None:
    run(project, python, "-c", f"import importlib.util, worldreel; assert importlib.util.find_spec('{name}') is None")


def test_no_code_of_ours_runs_when_python_starts(python: Path, tmp_path: Path) -> None:
    assert "worldreel" not in run(tmp_path, python, "-c", "import sys; print(*sys.modules, sys.meta_path)").stdout


def test_a_users_folder_without_init_runs_as_a_module(python: Path, project: Path) -> None:
    (project / "pipelines" / "__main__.py").write_text("import sys; print('worldreel' in sys.modules)")
    assert run(project, python, "-m", "pipelines").stdout == "False\n"


def test_a_users_package_wins_from_the_end_of_the_path(python: Path, project: Path) -> None:
    run(python.parent, python, "-c", f"import sys; sys.path.append({str(project)!r}){THEIRS}")


def test_python_m_train_runs_the_users_module_even_if_it_is_last_on_sys_path(python: Path, project: Path) -> None:
    (project / "train.py").write_text("import sys; print(__name__, *sys.argv[1:])")
    (site,) = python.parents[1].glob("lib/*/site-packages")
    (site / "zoo.pth").write_text(str(project))
    try:
        assert run(python.parent, python, "-m", "train", "--fast").stdout == "__main__ --fast\n"
    finally:
        (site / "zoo.pth").unlink()


def test_old_names_work_without_importing_worldreel_first(python: Path, tmp_path: Path) -> None:
    run(tmp_path, python, "-c", OLD_NAMES)


def test_old_names_work_beside_a_folder_of_data(python: Path, tmp_path: Path) -> None:
    (tmp_path / "train").mkdir()
    (tmp_path / "train" / "video.mp4").touch()
    run(tmp_path, python, "-c", OLD_NAMES)


def test_old_names_work_in_a_checkout_that_is_not_installed() -> None:
    run(ROOT, sys.executable, "-S", "-c", OLD_NAMES)


def test_the_old_module_of_the_command_line_runs(python: Path, tmp_path: Path) -> None:
    assert run(tmp_path, python, "-m", "pipelines.cli", "--version").stdout.startswith("worldreel 0.")


@pytest.mark.parametrize("python", ["editable"], indirect=True)
def test_pyright_resolves_worldreel_types_in_an_editable_install(python: Path, project: Path) -> None:
    (project / "main.py").write_text(TYPED)
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    command = [sys.executable, "-m", "pyright", "--outputjson", "--pythonpath", python, "main.py"]

    process = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True)

    (diagnostic,) = json.loads(process.stdout)["generalDiagnostics"]
    assert '"float" is not assignable to declared type "str"' in diagnostic["message"]


@pytest.mark.parametrize("python", ["standard", "editable"], indirect=True)
def test_python_api_works_in_a_project_with_clashing_module_names(python: Path, project: Path, trained: Path) -> None:
    (project / "main.py").write_text(THEIRS + OURS + WHOLE_API + THEIRS)
    run(project, python, "main.py", trained / "data", trained / "run")


@pytest.mark.parametrize("python", ["standard"], indirect=True)
def test_page_templates_are_found_beside_a_users_curate_and_pipelines(python: Path, project: Path) -> None:
    (project / "curate.py").touch()
    run(project, python, "-c", "import worldreel.curate.report.clip_page, worldreel.pipelines.demo.page")
