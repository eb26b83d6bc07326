"""A run that compiles is refused at its start on a machine that cannot compile."""

import socket
import sysconfig

import pytest
import torch

from tests.support.training import ranks, runs
from worldreel.annotate.flow.sea_raft import SeaRaft
from worldreel.pipelines import recipes
from worldreel.pipelines.annotate import cluster_check
from worldreel.shared.errors import InputError
from worldreel.train.bases import snapshot
from worldreel.train.config import Adam, Parallel, Phase, Rendering
from worldreel.train.config.recipes import PAPER
from worldreel.train.run.preflight import checks, dry_run

COMPILED = ranks.quick(("generator", 1), parallel=Parallel(compile=True))


@pytest.fixture
def no_compiler(monkeypatch):
    monkeypatch.setenv("CC", "no-gcc")
    monkeypatch.setenv("CXX", "no-g++")


def test_a_run_is_refused_before_any_download(small, tmp_path, monkeypatch, no_compiler):
    monkeypatch.setattr(snapshot, "fetch", lambda *_: pytest.fail("it downloads"))
    with pytest.raises(InputError, match=r"parallel\.compile=false"):
        runs.train(PAPER.changed(sizes=COMPILED.sizes), small, tmp_path / "run")


@pytest.mark.parametrize(("kind", "program"), [("cpu", "no-g++"), ("cuda", "no-gcc")])
def test_the_error_names_the_machine_and_the_compiler_of_its_device(kind, program, no_compiler):
    with pytest.raises(InputError) as error:
        checks.check_kernels(COMPILED, torch.device(kind))
    assert program in str(error.value)
    assert socket.gethostname() in str(error.value)


def test_missing_headers_are_reported(tmp_path, monkeypatch):
    checks.check_kernels(COMPILED, torch.device("cuda"))

    monkeypatch.setattr(sysconfig, "get_path", lambda *_: str(tmp_path))
    with pytest.raises(InputError, match=r"Python\.h.*python3\.\d+-dev"):
        checks.check_kernels(COMPILED, torch.device("cuda"))


def test_the_8_bit_optimizer_needs_a_compiler_too(no_compiler):
    with pytest.raises(InputError, match=r"adam\.bits=32"):
        checks.check_kernels(ranks.recipe(adam=Adam(bits=8)), torch.device("cuda"))


def test_a_run_that_compiles_nothing_needs_no_compiler(no_compiler, monkeypatch):
    checks.check_kernels(ranks.BASE, torch.device("cuda"))
    checks.check_kernels(ranks.quick(("decoder", 1), parallel=COMPILED.parallel), torch.device("cuda"))

    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")
    checks.check_kernels(COMPILED, torch.device("cuda"))


def test_the_renderer_needs_a_compiler_only_if_it_trains_the_transformer_too(no_compiler):
    def check(stage: Rendering) -> None:
        recipe = COMPILED.model_copy(update={"phases": (Phase(stage=stage, steps=1),)})
        checks.check_kernels(recipe, torch.device("cuda"))

    check(Rendering())
    with pytest.raises(InputError, match=r"parallel\.compile=false"):
        check(Rendering(latent_weight=1.0))


def test_float8_is_checked_with_the_compiler():
    with pytest.raises(InputError, match="needs an H100"):
        checks.check_kernels(ranks.recipe(parallel=Parallel(precision="float8")), torch.device("cpu"))


def test_compiled_optical_flow_is_refused_by_the_worker_before_it_looks_for_weights(no_compiler):
    flow = SeaRaft(compiled=True)
    flow.check()  # the command may run on a login node
    with pytest.raises(InputError, match=r"flow\.compiled=false"):
        flow.load()


def test_the_cluster_check_reports_a_worker_that_cannot_compile(no_compiler, monkeypatch):
    monkeypatch.setattr(cluster_check.ray_pool, "forget_missing_folders", lambda: None)  # it would unset variables
    recipe = recipes.annotate_recipe("embedded", ["flow={kind: sea_raft, compiled: true}"]).model_dump()
    versions = cluster_check._read_package_versions()

    problems = cluster_check.find_problems(1.0, 0.0, "embedded", recipe, versions, source=None, out=None, mark=None)

    assert any("flow.compiled=false" in problem for problem in problems)


@pytest.mark.slow
def test_a_dry_run_needs_no_compiler(small, tmp_path, no_compiler):
    assert dry_run.report(COMPILED, str(small), str(tmp_path / "run"), 1).rows
