"""Does the work of test_last_release.py with whichever worldreel it imports, and writes what it saw as JSON.

`main` runs in the folder that test_last_release.py has prepared: first in the role `begin`, and then in `continue`.

It must work with the last release too, so it uses the command line and little else.
"""

import hashlib
import inspect
import json
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import reduce
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import typer
import yaml
from pyarrow import parquet
from torch.optim.optimizer import register_optimizer_step_post_hook

import worldreel
from tests.released.observing import list_fields, prepare, run
from worldreel.curate import select
from worldreel.curate.checks import Checks
from worldreel.pipelines import cli, recipes
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.train.config.losses import Decoding
from worldreel.train.models import origin

Case = tuple[str | dict[str, Any], list[str]]
"""The name of a built-in recipe or the content of a file, and the arguments of `--set`."""

LABELS = ("flow", "key_flow", "cameras", "depth", "motion")
VERDICT = ["keep", "weight", "partial_weight", "trusted", "split"]


def skip_unobserved_work(role: str) -> None:
    """Turns off slow work whose result is not compared.

    The present code skips only the count of the decoder's FLOPs, which `tests/train/step/costs` covers. It still draws
    the release's records, and still tries the release's plug-ins on its trial clip.
    """
    results: dict[str, Any] = {"train.step.costs.flops.decoder_forward": 1.0}
    if role == "begin":
        results["pipelines.annotate.labeler.Labeler.trial"] = None
        results["train.run.monitoring.log.Log.draw"] = None
        results["curate.report.histograms._draw_histogram"] = ""
    for name, result in results.items():
        with suppress(ImportError, AttributeError):  # WORLDREEL_COMPARE may name a commit without this function
            patch(f"worldreel.{name}", return_value=result).start()


def read(path: str) -> Any:
    return yaml.safe_load(Path(path).read_text())


def read_verdicts(folder: str) -> dict[str, Any]:
    rows = parquet.read_table(f"{folder}/selection.parquet", columns=["clip_id", *VERDICT]).to_pylist()
    return {row.pop("clip_id"): row for row in rows}


def train_one_step(command: tuple[str, ...], folder: str) -> dict[str, Any]:
    """Runs a command that trains into `folder`, and sends it SIGTERM in its first step."""
    steps = []

    def stop(*_: object) -> None:
        steps.append(1)
        signal.raise_signal(signal.SIGTERM)

    with register_optimizer_step_post_hook(stop):
        status = run(*command)
    return {"status": status, "has_trained": bool(steps), "recipe": read(f"{folder}/recipe.yaml")}


def observe_folders(*, begins: bool) -> dict[str, Any]:
    """Begins or continues each resumable command with a user's recipe file."""
    limit = ["--limit=1"] if begins else []
    status = run("annotate", "videos", "out", "--recipe=annotate.yaml", "--inline", *limit)
    seen = {"annotate": {"status": status, "recipe": read("out/recipe.yaml")}}
    status = run("curate", "out", "--recipe=curate.yaml")
    seen["curate"] = {"status": status, "recipe": read("out/selection.yaml"), "verdicts": read_verdicts("out")}
    if begins:
        prepare("annotate", "others", "external", "--recipe=external.yaml", "--inline")
        shutil.copytree("out", "data")
        shutil.copytree("out", "two_clips")
        prepare("annotate", "videos", "two_clips", "--recipe=annotate.yaml", "--inline")
        prepare("curate", "two_clips")
        shutil.copytree("external", "held_out")
        prepare("curate", "held_out", "--recipe=curate.yaml", "--set=splits={validation: 0, test: 0.999}")
    commands = {
        "run": ("train", "data", "run", "--recipe=train.yaml"),
        "tuned": ("train", "data", "tuned", "--recipe=tuned.yaml"),
        "sweep/points/000/run": ("evaluate", "sweep", "data", "sweep", "--recipe=sweep.yaml"),
        "ablation/full-0": ("evaluate", "ablate", "held_out", "ablation", "--recipe=train.yaml", "--arms=full"),
    }
    for folder, command in commands.items():
        seen[folder.partition("/")[0]] = train_one_step(command, folder)
    return seen


def hash_labels(out: str) -> dict[str, dict[str, str]]:
    """For each clip, a hash of every array of its labels."""
    hashes = {}
    for clip in shards.read_clips(f"{out}/shards"):
        hashes[clip.id] = {}
        for name, value in list_fields(clip):
            if name.partition(".")[0] in LABELS and isinstance(value, np.ndarray):
                hashes[clip.id][name] = hashlib.sha256(value.tobytes()).hexdigest()[:8]
    return hashes


def observe_labels() -> dict[str, Any]:
    """The labels of new dataset folders, and those that `--redo` leaves in the folders of the release."""
    seen: dict[str, Any] = {"new": {}, "redone": {}}
    for source, out, recipe in ("videos", "out", "annotate.yaml"), ("others", "external", "external.yaml"):
        prepare("annotate", source, f"new-{out}", f"--recipe={recipe}", "--inline", "--limit=1")
        prepare("annotate", source, out, f"--recipe={recipe}", "--inline", "--redo")
        seen["new"][out] = hash_labels(f"new-{out}")
        seen["redone"][out] = hash_labels(out)
    return seen


def list_options(options: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The path and the value of each option."""
    entries = options.items() if isinstance(options, dict) else enumerate(options)
    for name, value in entries:
        if (value and isinstance(value, dict)) or name == "phases":
            yield from list_options(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value


def other_value(path: str, value: Any) -> Any:
    """A value that is likely valid too. It loosens a threshold."""
    if isinstance(value, bool):
        return not value
    if path.endswith("_above") and value is not None:
        return 2 * value + 0.02
    if path.endswith("_below") and value is not None:
        return value / 2 - 0.02
    if isinstance(value, int | float):
        return value + 1 if isinstance(value, int) else value / 2
    return {"flag": "pass", "straight": "flow", "float32": "bfloat16", "None": 1}.get(str(value), value)


def as_setting(path: str, value: Any) -> str:
    text = yaml.safe_dump(value, default_flow_style=True, width=10**6)  # YAML does not read JSON's 1e-05 as a number
    return f"{path}={text.splitlines()[0]}"


def as_file(path: str, value: Any) -> dict[str, Any]:
    return reduce(lambda inner, name: {name: inner}, reversed(path.split(".")), value)


def list_curate_cases() -> tuple[dict[str, Case], dict[str, Case]]:
    """Returns the `curate` cases whose recipes are compared, and those whose verdicts are compared.

    It also writes the dataset `scores`, which the second group needs. Each clip there has one score, so that one case
    can set a threshold for all scores, which takes far less time.
    """
    each: dict[str, Case] = {"default": ("default", [])}
    judged = dict(each)
    flags: dict[str, Any] = {}
    scores = []
    for path, value in list_options(recipes.curate_recipe("default", []).model_dump(mode="json")):
        if not path.startswith("checks."):
            each[f"--set {path}"] = judged[f"--set {path}"] = "default", [as_setting(path, other_value(path, value))]
            continue
        _, check, score, bound, *_ = *path.split("."), "fail_above"  # a score may have no thresholds
        if value is None and bound not in ("fail_above", "flag_above"):
            continue
        gate = f"checks.{check}.{score}.{bound}"
        other = other_value(gate, value)
        each[f"--set {gate}"] = "default", [as_setting(gate, other)]
        judged.setdefault(f"--set every {bound}", ("default", []))[1].append(as_setting(gate, other))
        scores += [(score, 0.9), (score, 2.0)] if value is None else [(score, (value + other) / 2)]
        if bound == "flag_above":
            each[f"file {gate}"] = as_file(gate, other), []
            flags.setdefault(check, {})[score] = {bound: other}
            judged.setdefault("keep=pass without flag_above", ("default", ["keep=pass"]))[1].append(f"{gate}=null")
    judged["file with every flag_above"] = {"checks": flags}, []
    write_scores(dict.fromkeys(scores))
    return each, judged


def write_scores(scores: dict[tuple[str, float], None]) -> None:
    """Writes the dataset `scores`, with a clip for each value of a score."""
    row = read("row.yaml")
    items = []
    for score, value in scores:
        name = f"{score}_{value:.3g}".replace(".", "_")
        own = {"clip_id": name, "source": f"/videos/{name}.mp4", f"score.{score}": value}
        items.append((name, {"json": b"{}"}, row | own))
    shards.write_shard("scores/shards", "x-000000", items)


def list_train_cases() -> dict[str, Case]:
    """Takes each built-in recipe, and sets each option in turn. Those of the model are also set with a trained base."""
    cases: dict[str, Case] = {}
    tuned = read("tuned.yaml")
    base = {"base": tuned["model"]["base"]}
    on_base = f"model.base={base['base']}"
    for name in (*recipes.TRAIN, "finetune"):
        cases[f"built-in {name}"] = name, []
        cases[f"base built-in {name}"] = name, [on_base]
    for path, value in list_options(recipes.train_recipe("tiny", []).model_dump(mode="json")):
        other = other_value(path, value)
        cases[f"--set {path}"] = "tiny", [as_setting(path, other)]
        if path.startswith("model.") and path != "model.base":
            values = {"default": value} if other == value else {"default": value, "other": other}
            for word, chosen in values.items():
                cases[f"base --set {word} {path}"] = "tiny", [on_base, as_setting(path, chosen)]
                cases[f"base file {word} {path}"] = tuned | {"model": base | as_file(path, chosen)["model"]}, []
    return cases


def observe_curate(name_or_file: str, overrides: list[str]) -> dict[str, Any]:
    return {"recipe": recipes.curate_recipe(name_or_file, overrides).model_dump(mode="json")}


def observe_verdicts(name_or_file: str, overrides: list[str]) -> dict[str, Any]:
    shutil.rmtree("verdicts", ignore_errors=True)
    select.curate("scores", recipes.curate_recipe(name_or_file, overrides), to="verdicts")
    return read_verdicts("verdicts")


def observe_train(name_or_file: str, overrides: list[str]) -> dict[str, Any]:
    typed = {"typed": overrides} if "typed" in inspect.signature(origin.inherit).parameters else {}  # of 27e8fa2
    recipe = origin.inherit(recipes.train_recipe(name_or_file, overrides), **typed)
    options = recipe.model_dump(mode="json")
    options["model"]["decoder"] = recipe.model.decoder_config.model_dump(mode="json")  # also if it is given by name
    # Each version has the included model in its own checkout.
    options["model"]["base"] = options["model"]["base"].rpartition("/train/weights/")[2]
    return {"recipe": options}


def observe_cases(cases: dict[str, Case], observe: Callable[[str, list[str]], Any]) -> dict[str, Any]:
    """What each case gives, or the sentence with which it is refused."""
    seen = {}
    for name, (recipe, overrides) in cases.items():
        if isinstance(recipe, dict):
            Path("case.yaml").write_text(yaml.safe_dump(recipe))
        try:
            seen[name] = observe("case.yaml" if isinstance(recipe, dict) else recipe, overrides)
        except InputError as error:
            seen[name] = str(error)
    return seen


def list_names() -> dict[str, list[str]]:
    """The names that this version uses in places where users choose names too."""
    options = [option.opts[0] for option in typer.main.get_command(cli.app).commands["generate"].params]
    columns = [option.lstrip("-").replace("-", "_") for option in options]
    return {"losses": list(Decoding.model_fields), "checks": list(Checks.model_fields), "columns": columns}


def main(role: str, result: str) -> None:
    skip_unobserved_work(role)
    seen: dict[str, Any] = {"code": str(Path(worldreel.__file__).parent), "names": list_names()}
    seen["folders"] = observe_folders(begins=role == "begin")
    if role == "begin":
        each, judged = list_curate_cases()
        Path("cases.json").write_text(json.dumps({"curate": each, "verdicts": judged, "train": list_train_cases()}))
    else:
        seen["labels"] = observe_labels()
    cases = json.loads(Path("cases.json").read_text())
    seen["curate"] = observe_cases(cases["curate"], observe_curate)
    seen["verdicts"] = observe_cases(cases["verdicts"], observe_verdicts)
    seen["train"] = observe_cases(cases["train"], observe_train)
    Path(result).write_text(json.dumps(seen))
