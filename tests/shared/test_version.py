"""Every kind of copy of a commit has the same version, and a newer commit has a later one."""

import os
import runpy
import shutil
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest
import yaml
from hatchling.builders.sdist import SdistBuilder
from hatchling.builders.wheel import WheelBuilder
from packaging.version import Version

from worldreel.pipelines.engine import ray_pool
from worldreel.shared import version

ROOT = Path(__file__).resolve().parents[2]
BUILD_FILES = (
    *(".gitattributes", "LICENSE", "README.md", "hatch_build.py", "pyproject.toml"),
    *("src/worldreel/__init__.py", "shared/commit.txt", "shared/version.py"),
)

pytestmark = pytest.mark.skipif(
    not (shutil.which("git") and (ROOT / ".git").exists()), reason="it copies files of the checkout, and runs git"
)


def git(folder: Path, *arguments: object, date: str = "2027-01-05T04:17:30+00:00") -> str:
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgSign=false")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GIT_")}
    command = ["git", *identity, *map(str, arguments)]
    return subprocess.check_output(command, cwd=folder, env=environment | {"GIT_COMMITTER_DATE": date}, text=True)


def version_of(copy: Path) -> str:
    return runpy.run_path(str(copy / "shared" / "version.py"))["version"]()


def unpack(archive: Path | str, folder: Path) -> Path:
    with tarfile.open(archive) as tar:
        tar.extractall(folder, filter="data")
    return folder


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A repository of two commits, with the files that a build needs. The last is made in another time zone."""
    folder = tmp_path / "checkout"
    for name in BUILD_FILES:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    git(folder, "init")
    git(folder, "add", ".")
    git(folder, "commit", "--message=First")
    git(folder, "commit", "--allow-empty", "--message=Second", date="2027-01-05T20:00:01-08:00")
    return folder


@pytest.fixture
def expected(checkout: Path) -> str:
    return f"{version.RELEASE}+20270106040001.g{git(checkout, 'rev-parse', 'HEAD')[:7]}"


def test_a_checkout_and_its_shallow_clone_name_the_commit(checkout: Path, expected: str, tmp_path: Path) -> None:
    git(tmp_path, "clone", "--depth=1", checkout.as_uri(), "shallow")
    assert version_of(checkout) == version_of(tmp_path / "shallow") == expected


def test_an_archive_names_its_commit_even_inside_another_repository(checkout: Path, expected: str) -> None:
    git(checkout, "archive", "--output=archive.tar", "HEAD")
    git(checkout, "commit", "--allow-empty", "--message=Third")
    assert version_of(unpack(checkout / "archive.tar", checkout / "vendored")) == expected


@pytest.mark.parametrize("through_sdist", [False, True])
def test_a_wheel_names_its_commit(checkout: Path, expected: str, tmp_path: Path, through_sdist: bool) -> None:
    source = checkout
    if through_sdist:
        (sdist,) = SdistBuilder(str(checkout)).build(directory=str(tmp_path))
        (source,) = unpack(sdist, tmp_path / "sdist").iterdir()
        assert version_of(source) == expected

    (wheel,) = WheelBuilder(str(source)).build(directory=str(tmp_path), versions=["standard"])

    assert Path(wheel).name == f"worldreel-{expected}-py3-none-any.whl"
    with zipfile.ZipFile(wheel) as archive:
        assert archive.namelist().count("worldreel/shared/commit.txt") == 1
        archive.extractall(tmp_path / "site")
    assert version_of(tmp_path / "site" / "worldreel") == expected


def test_a_newer_commit_sorts_later_and_all_sort_after_the_versions_that_counted_commits(checkout: Path) -> None:
    older = version_of(checkout)
    git(checkout, "commit", "--allow-empty", "--message=Third", date="2027-01-06T04:00:02+00:00")
    assert Version(version_of(checkout)) > Version(older) > Version("0.2.99999+ga1270cd")


def test_a_plain_copy_of_the_files_has_the_number_of_the_release(checkout: Path) -> None:
    shutil.rmtree(checkout / ".git")
    assert version_of(checkout) == version.RELEASE


def test_the_workers_of_a_cluster_have_the_version_of_the_command() -> None:
    (package,) = ray_pool.runtime_env()["py_modules"]
    assert version_of(Path(package)) == version.version() != version.RELEASE


def test_the_citation_names_the_release() -> None:
    assert yaml.safe_load((ROOT / "CITATION.cff").read_text())["version"] == version.RELEASE
