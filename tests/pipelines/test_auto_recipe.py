"""Which recipe is taken where none is named: what a run began with, else what the machine can have."""

import socket
import threading

import pytest
from werkzeug.serving import make_server

from tests.support.servers import hub_server
from worldreel.annotate.depth.transformers import ZOE_DEPTH
from worldreel.annotate.networks import download_errors, weights
from worldreel.curate.config import Licences
from worldreel.curate.verdicts import licences
from worldreel.pipelines import recipes
from worldreel.pipelines.recipes import ANNOTATE
from worldreel.shared import config
from worldreel.shared.errors import InputError, StorageError


@pytest.fixture
def network(monkeypatch, tmp_path):
    """Of the light recipe, nowhere on this machine yet."""
    monkeypatch.setenv("WORLDREEL_WEIGHTS", str(tmp_path / "weights"))
    return ANNOTATE["light"].depth.networks()[0]


def test_without_weights_and_hub_it_is_embedded(network, tmp_path):
    recipe, why = recipes.choose_and_fetch(str(tmp_path / "out"))
    assert recipe == ANNOTATE["embedded"]
    assert why.startswith("Cannot use MoGe-2 S or ")
    assert "depth only if their camera travels" in why


def use_hub(port, monkeypatch, scheme="http"):
    template = f"{scheme}://127.0.0.1:{port}" + "/{repo_id}/resolve/{revision}/{filename}"
    monkeypatch.setattr("huggingface_hub.constants.HUGGINGFACE_CO_URL_TEMPLATE", template)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr(download_errors, "PAUSES_S", (0.0, 0.0))


@pytest.fixture
def hub(network, monkeypatch, tmp_path):
    """A hub that offers only the depth network of the light recipe."""
    with hub_server.serve(tmp_path / "hub") as server:
        repository = server.folder / "models" / network.source
        repository.mkdir(parents=True)
        (repository / network.file).write_bytes(b"weights")
        use_hub(server.server_port, monkeypatch)
        yield server


def test_a_passing_fault_of_the_hub_does_not_change_the_recipe(hub, tmp_path):
    hub.faults = [429, 503]
    recipe, _ = recipes.choose_and_fetch(str(tmp_path / "out"), fetch=False)
    assert recipe.depth == ANNOTATE["light"].depth


@pytest.mark.parametrize("status", [429, 500, 503])
def test_a_hub_that_stays_busy_stops_the_command(hub, status, tmp_path):
    hub.faults = [status] * 3
    with pytest.raises(StorageError, match=f"MoGe-2 S: .* HTTP status {status} in 3 attempts"):
        recipes.choose_and_fetch(str(tmp_path / "out"))


@pytest.mark.parametrize("status", [403, 404])
def test_weights_that_are_not_offered_are_left_out(hub, status, tmp_path):
    hub.faults = [status]
    recipe, why = recipes.choose_and_fetch(str(tmp_path / "out"))
    assert recipe == ANNOTATE["embedded"]
    assert f"refused the download (HTTP status {status})" in why


def test_a_missing_revision_stops_the_command(hub, network, tmp_path):
    hub.lacks_revisions = True
    with pytest.raises(InputError, match=f"at {network.revision}: the Hugging Face Hub has no such revision"):
        recipes.choose_and_fetch(str(tmp_path / "out"))


@pytest.mark.slow
def test_a_certificate_that_is_not_trusted_stops_the_command(network, monkeypatch, tmp_path):
    server = make_server("127.0.0.1", 0, lambda *_: [], ssl_context="adhoc")
    threading.Thread(target=server.handle_request, daemon=True).start()
    use_hub(server.port, monkeypatch, "https")
    with server, pytest.raises(InputError, match=r"certificate is not trusted \(self.signed"):
        recipes.choose_and_fetch(str(tmp_path / "out"))


def test_a_download_that_breaks_off_stops_the_command(hub, monkeypatch, tmp_path):
    def download(*_, **__):
        raise ConnectionError("the network is down")

    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    with pytest.raises(InputError, match="the network is down"):
        recipes.choose_and_fetch(str(tmp_path / "out"))


def test_a_hub_that_stays_silent_stops_the_command(network, monkeypatch, tmp_path):
    monkeypatch.setattr(weights, "_ANSWER_TIMEOUT_S", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use_hub(silent.getsockname()[1], monkeypatch)
        with pytest.raises(StorageError, match="did not answer in time"):
            recipes.choose_and_fetch(str(tmp_path / "out"))


def test_a_machine_that_cannot_connect_takes_embedded(network, monkeypatch, tmp_path):
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        use_hub(not_listening.getsockname()[1], monkeypatch)
        recipe, _ = recipes.choose_and_fetch(str(tmp_path / "out"))
    assert recipe == ANNOTATE["embedded"]


def test_every_network_that_can_be_chosen_has_a_pinned_revision():
    networks = [network for _, _, network in weights.needed(ANNOTATE["light"])]
    assert all(network.revision for network in (*networks, ZOE_DEPTH))


def test_weights_that_can_be_had_are_fetched_once(network, monkeypatch, tmp_path, capsys):
    def download(source, file, revision):
        place = weights.folder() / source / file
        place.parent.mkdir(parents=True)
        place.write_bytes(b"weights")
        return str(place)

    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("huggingface_hub.get_hf_file_metadata", lambda *_, **__: "there")
    monkeypatch.setattr("huggingface_hub.hf_hub_download", download)
    for said in ("MoGe-2 S (141 MB, licence MIT)", ""):
        recipe, why = recipes.choose_and_fetch(str(tmp_path / "out"))
        assert recipe == ANNOTATE["light"]
        assert not why
        fetching = capsys.readouterr().err
        assert said in fetching
        assert bool(said) == bool(fetching)


def test_masks_are_taken_though_the_weights_of_depth_cannot_be_had(network, tmp_path):
    place = ANNOTATE["light"].motion.networks()[0].place
    place.parent.mkdir(parents=True)
    place.write_bytes(b"weights")
    recipe, why = recipes.choose_and_fetch(str(tmp_path / "out"))
    assert recipe == ANNOTATE["embedded"].changed(motion=ANNOTATE["light"].motion.changed(detector=None))
    assert "Objects are found only by their motion" in why


def test_zoe_depth_is_taken_if_only_its_weights_can_be_had(network, tmp_path):
    ZOE_DEPTH.place.mkdir(parents=True)
    for name in ("config.json", "model.safetensors"):
        (ZOE_DEPTH.place / name).write_bytes(b"some")
    recipe, why = recipes.choose_and_fetch(str(tmp_path / "out"))
    assert (recipe.depth.model, recipe.depth.terms()) == (ZOE_DEPTH.source, "MIT")
    assert "ZoeDepth estimates the depth instead" in why


def test_a_run_resumes_with_what_it_began_with(network, tmp_path):
    began_with = ANNOTATE["open"].changed(cut=ANNOTATE["open"].cut.changed(fps=12))
    (tmp_path / "recipe.yaml").write_text(config.dump(began_with))
    recipe, _ = recipes.choose_and_fetch(str(tmp_path))
    assert recipes.annotate_recipe(recipe, []) == began_with


def test_open_uses_a_gpu_where_there_is_one(tmp_path, monkeypatch, capsys):
    """Without one it runs on the CPU, and a run that began there stays there."""
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert recipes.without_gpu("open") == []
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert recipes.without_gpu("open", on_cluster=True) == []
    on_cpu = recipes.annotate_recipe("open", recipes.without_gpu("open"))
    assert {annotator.gpus for annotator in on_cpu.annotators} == {0}
    assert "no GPU" in capsys.readouterr().err
    (tmp_path / "recipe.yaml").write_text(config.dump(on_cpu))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    assert recipes.annotate_recipe("open", recipes.without_gpu("open", str(tmp_path))) == on_cpu


@pytest.mark.parametrize("name", ["embedded", "light", "open"])
def test_labels_allow_commercial_use_and_those_of_unknown_weights_do_not(name):
    recipe = ANNOTATE[name]
    annotators = (recipe.flow, recipe.cameras, recipe.depth, recipe.motion)
    wanted = Licences(commercial_ok=True)
    assert not licences.refusal(wanted, "CC0-1.0", [one.terms() for one in annotators])
    if name != "embedded":
        mine = recipe.depth.changed(weights="me/mine")
        assert "unknown of an annotator" in licences.refusal(wanted, "CC0-1.0", [mine.terms()])
        assert not licences.refusal(wanted, "CC0-1.0", [mine.changed(weights_licence="Apache-2.0").terms()])
