"""`worldreel tools weights` downloads and checks the base model of a training recipe."""

import re
import shlex
import shutil
import time

import pytest
from huggingface_hub import constants, hf_api

from tests.released.add import HERE
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.servers import hub_server
from tests.support.training import tiny_bases
from worldreel.pipelines import recipes
from worldreel.train.bases import snapshot
from worldreel.train.run.preflight import checks
from worldreel.train.saved import loading

WAN = recipes.TRAIN["wan-2.2"].model


@pytest.fixture
def hub(once, tmp_path, monkeypatch):
    """A local hub that has a tiny model under the name of Wan 2.2, and an empty cache."""
    base = once("tiny-wan-for-hub", lambda folder: tiny_bases.write("wan-2.2", folder))
    with hub_server.serve(tmp_path / "hub") as server:
        shutil.copytree(base, server.folder / "models" / WAN.base)
        template = server.url + "/{repo_id}/resolve/{revision}/{filename}"
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", template)
        monkeypatch.setattr(constants, "ENDPOINT", server.url)
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        monkeypatch.setattr(constants, "HF_HUB_DISABLE_XET", True)
        monkeypatch.setattr(hf_api.api, "endpoint", server.url)
        yield server


@pytest.mark.slow
def test_downloaded_base_model_loads_offline(hub, monkeypatch):
    worldreel("tools", "weights", "fetch", "--recipe=wan-2.2")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    assert "not downloaded" not in worldreel("tools", "weights", "check", "--recipe=wan-2.2")
    assert "transformer" not in loading.build(WAN.changed(decoder="tiny")).new_parts


@pytest.mark.slow
def test_a_dry_run_without_the_hub_names_a_command_that_lets_it_work(hub, tmp_path, monkeypatch):
    options = ("--recipe=wan-2.2", "--set=sizes=[{frames: 9, height: 32, width: 32}]", "--set=model.decoder=tiny")
    command = ("train", "rooms:1", tmp_path / "run", *options, "--dry-run")
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
    (fetch,) = re.findall("Hugging Face Hub cannot be reached.*`worldreel ([^`]*)`", refusal(*command))

    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    worldreel(*shlex.split(fetch))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    assert "Memory" in worldreel(*command)


@pytest.mark.slow
def test_an_interrupted_download_does_not_count_as_complete(hub, monkeypatch):
    next(snapshot.fetch(WAN.base).glob("transformer/*.safetensors")).unlink()
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)

    assert "not downloaded yet" in worldreel("tools", "weights", "list", "--recipe=wan-2.2")
    assert "lacks weights" in refusal("tools", "weights", "check", "--recipe=wan-2.2")
    assert "could not be downloaded" in refusal("tools", "weights", "fetch", "--recipe=wan-2.2")


@pytest.mark.slow
def test_disk_space_is_checked_before_and_after_the_download(hub, tmp_path, monkeypatch):
    options = ("--recipe=wan-2.2", "--set=sizes=[{frames: 9, height: 32, width: 32}]", "--set=model.decoder=tiny")
    command = ("train", "rooms:1", tmp_path / "run", *options, "--set=phases=[{stage: {kind: decoder}, steps: 1}]")

    def has_weights() -> bool:
        return any((tmp_path / "cache").rglob("*.safetensors"))

    assert "Use a larger disk" in refusal(*command, f"--set=checkpoints.keep={10**9}")
    assert not has_weights()

    monkeypatch.setattr(checks, "disk_gib", lambda *_: (1.0, 0.0 if has_weights() else 2.0))
    assert "Use a larger disk" in refusal(*command, "--set=batch=1", "--set=reading.workers=0")


@pytest.mark.slow
def test_a_connection_that_breaks_during_the_download_is_explained(hub, monkeypatch):
    send_file = hub_server._Request.send_file

    def send_only_headers(request, repository, name):
        if request.command == "GET":
            raise ConnectionResetError
        send_file(request, repository, name)

    monkeypatch.setattr(hub_server._Request, "send_file", send_only_headers)
    monkeypatch.setattr(time, "sleep", lambda _: None)

    assert "repeat the command" in refusal("tools", "weights", "fetch", "--recipe=wan-2.2")


@pytest.mark.slow
@pytest.mark.parametrize("status", [401, 403])
@pytest.mark.parametrize(
    "command",
    [
        ("tools", "weights", "fetch", "--recipe=wan-2.2"),
        ("train", "rooms:1", "run", "--recipe=wan-2.2", "--set=sizes=[{frames: 9, height: 32, width: 32}]"),
        ("train", "rooms:1", "run", "--recipe=finetune", f"--set=model.base={WAN.base}"),
        ("generate", WAN.base, "clips", "--image", HERE / "first.png"),
    ],
    ids=["weights", "train", "finetune", "generate"],
)
def test_a_denied_download_says_so(hub, tmp_path, monkeypatch, command, status):
    monkeypatch.chdir(tmp_path)
    headers = {"X-Error-Code": "GatedRepo"} if status == 401 else {}
    monkeypatch.setattr(hub_server._Request, "do_GET", lambda request: request.send(status, b"", headers))

    assert f"denied the download (HTTP status {status})" in refusal(*command)


@pytest.mark.slow
def test_a_downloaded_base_loads_although_the_hub_now_denies_it(hub):
    snapshot.fetch(WAN.base)
    hub.faults = [403] * 1000

    assert "transformer" not in loading.build(WAN.changed(decoder="tiny")).new_parts


@pytest.mark.slow
def test_a_base_that_was_downloaded_without_its_documents_trains_although_the_hub_denies_them(hub, tmp_path):
    for name in ("README.md", "LICENSE"):
        (hub.folder / "models" / WAN.base / name).write_text("license: mit")
    snapshot.fetch(WAN.base, ["*/*", snapshot.INDEX])  # as diffusers does
    hub.faults = [403] * 10_000
    options = ("--recipe=wan-2.2", "--set=sizes=[{frames: 9, height: 32, width: 32}]", "--set=model.decoder=tiny")
    phases = "--set=phases=[{stage: {kind: decoder}, steps: 1}]"

    worldreel("train", "rooms:1", tmp_path / "run", *options, phases, "--set=batch=1", "--set=reading.workers=0")


@pytest.mark.slow
def test_looking_for_an_optional_file_prints_nothing(hub, capsys, caplog):
    assert snapshot.find_file(WAN.base, "model.yaml") is None
    assert "Fetching" not in capsys.readouterr().err
    assert "No files matched" not in caplog.text


@pytest.mark.slow
def test_a_download_that_could_not_be_found_offline_causes_a_warning(hub, caplog):
    reference = snapshot.fetch(WAN.base, ["vae/config.json"]).parents[1] / "refs/main"
    reference.unlink()
    reference.mkdir()  # now the client cannot store which commit it has downloaded

    snapshot.fetch(WAN.base, ["vae/config.json"])

    assert str(reference) in caplog.text


@pytest.mark.slow
def test_a_download_of_weights_shows_its_progress_even_after_a_text_encoder_was_built(hub, capsys):
    loading.build(recipes.TRAIN["tiny"].model)  # it switches off the progress bars
    snapshot.fetch(WAN.base, ["vae/config.json"])

    snapshot.fetch(WAN.base, ["vae/*"])
    assert "Fetching" in capsys.readouterr().err

    snapshot.fetch(WAN.base, ["vae/*"])
    assert "Fetching" not in capsys.readouterr().err


def test_a_file_is_recognized_as_a_training_recipe(tmp_path):
    (tmp_path / "my.yaml").write_text(worldreel("config", "train", "--recipe=wan-2.1"))

    assert "Wan2.1-I2V-14B" in worldreel("tools", "weights", "list", "--recipe", tmp_path / "my.yaml")


def test_a_recipe_with_random_weights_needs_no_download():
    assert "needs no weights" in worldreel("tools", "weights", "fetch", "--recipe=tiny")


@pytest.mark.parametrize("command", ["list", "fetch", "check"])
def test_the_prefix_selects_only_the_base_model_of_the_training_recipe(command, tmp_path):
    for network in ("transformer", "vae"):
        (tmp_path / network).mkdir()
        (tmp_path / network / "weights.safetensors").touch()

    output = worldreel("tools", "weights", command, "--recipe=train:paper", f"--set=model.base={tmp_path}")

    assert output.count("Used for") == output.count("`train`: model.base") == 1


def test_paper_still_means_the_labeling_recipe_and_points_to_the_other():
    error = terminal_output("tools", "weights", "fetch", "--recipe=paper", "--training", code=1)

    assert "accept_licence=true" in error
    assert "--recipe train:paper" in error
