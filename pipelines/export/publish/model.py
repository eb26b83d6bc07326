"""Publishes a trained model and its model card to a folder or the Hugging Face Hub, in the layout of diffusers."""

import json
import logging
import shutil
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, BinaryIO

import yaml

from ....curate.config import Licences
from ....curate.verdicts.licences import refusal
from ....shared import output
from ....shared.config import digest
from ....shared.files import paths
from ....shared.output import checksums, kinds
from ....shared.video import photo
from ....train import bases
from ....train.config import Size, TrainRecipe
from ....train.config.model import SHIPPED
from ....train.config.upgrade import load_model_config
from ....train.data import sample, stream
from ....train.generate import trained
from ....train.run.checkpoint import export, lineage, record
from ....train.run.checkpoint.lineage import LicenceCounts
from ....train.run.checkpoint.record import EarlierRun, TrainingHistory
from ....train.saved import integrity, loading, saving, upgrade
from ...common import hub
from . import model_files, model_licence
from .data_card import as_markdown, table
from .model_licence import Licence

log = logging.getLogger(__name__)


_IMAGE = "first.png"
"""The image for the example in the model card. It is synthetic, so it may be published with the model."""
_CHECKED = (*integrity.LOADED, "model_index.json", "pipeline.py")
_PROMPT = "a red ball rolls to the left, the camera pans right"
_NEEDS_TEXT_CACHE = (
    "The model has no text encoder, and its cache of prompts is not published. "
    "Whoever uses it must set `text.folder` in its model.yaml to a copy of that cache."
)


def publish(run: str, dest: str, step: int | None = None, *, private: bool | None = None, dry_run: bool = False) -> str:
    """Publishes a trained model with its recipe and a model card, and returns the card.

    Args:
        run: A run folder, or the folder of a model.
        dest: A folder, or `hf://USER/NAME` for the Hugging Face Hub.
        step: The checkpoint to publish. The default is the finished model, or else the newest checkpoint.
        private: The visibility of the repository on the Hub; see `hub.create`.
        dry_run: Whether to only return the card, and write nothing to `dest`.

    Raises:
        InputError: If the model is missing or damaged, or if `dest` cannot be used.
    """
    repository = hub.parse_repository(dest, "model")
    if not repository:
        output.check(dest, kinds.MODEL, inputs=[run])

    folder = export.folder(paths.of(run), step)
    integrity.check(folder, _CHECKED)
    export.announce_step(paths.of(run), folder, step)
    history = record.read_model(folder)
    run_folder = lineage.find_run(run) if kinds.holds_model(run) else paths.of(run)
    if repository and not dry_run:
        hub.create(repository, "model", private=private)

    with _open_in_current_layout(folder) as model:
        ancestry, clips = lineage.find_licences(history, run_folder)
        licence = model_licence.find_inherited_licence(model, ancestry)
        public = model_files.anonymize_history(history, ancestry)
        card = _render_model_card(model, public, clips, licence, Path(dest).name, repository)
        for sentence in _describe_untrained(model):
            log.warning(f"{sentence} The model card says so. {trained.REMEDY}")
        if licence.is_missing:
            log.warning(f"{ancestry.first_base}: has no licence file; add its licence to {dest} yourself")
        if (text := load_model_config(model / "model.yaml").text).kind == "cached":
            log.warning(f"{_NEEDS_TEXT_CACHE} The model card says so. Yours is {text.folder}.")

        pipeline = Path(bases.__file__).with_name("pipeline.py")  # replaces the model's copy, which may be outdated
        extra_files = {
            **licence.texts,
            **({pipeline.name: pipeline.read_bytes()} if (model / pipeline.name).exists() else {}),
            _IMAGE: (SHIPPED / "room.png").read_bytes(),
            **model_files.rewrite_files(model, history, public),
            hub.CARD: hub.append_checksum(card) if repository else card.encode(),
        }

        if dry_run:
            return card
        if repository:
            hub.upload(model, repository, "model", extra_files)
            return card
        contents = {name: partial(_copy, model / name) for name in _list_published(model)} | extra_files
        fingerprint = digest({name: checksums.of_bytes(content) for name, content in extra_files.items()})
        with output.write(dest, kinds.MODEL) as target:
            target.put("model", fingerprint, contents)
    return card


def _list_published(model: Path) -> list[str]:
    """Lists the files of a model, without caches and the folder record of an earlier `publish`."""
    names = (name for name in integrity.list_files(model) if (model / name).is_file())
    return [name for name in names if not any(fnmatchcase(name, pattern) for pattern in hub.LOCAL_FILES)]


def _copy(path: Path, to: BinaryIO) -> None:
    with path.open("rb") as file:
        shutil.copyfileobj(file, to)


def _render_model_card(
    model: Path,
    history: TrainingHistory,
    clips: LicenceCounts,
    licence: Licence,
    folder: str,
    repository: str | None,
) -> str:
    """Renders the README.md of a published model, with usage examples, its training history and its licence."""
    ancestry = lineage.ancestry_of(history)
    recipe = trained.with_trained_sizes(history.recipe, record.read_metadata(model))
    base = recipe.model.base
    index = model / "model_index.json"
    restricted = _describe_restrictions([*clips, *(group for earlier in ancestry.runs for group in earlier.clips)])

    metadata: dict[str, Any] = {
        **licence.fields(has_restricted_data=bool(restricted)),
        "tags": ["video-generation", "image-to-video", "4d", "worldreel"],
        "pipeline_tag": "image-to-video",
    }
    if index.exists():  # diffusers can load it as a whole
        metadata["library_name"] = "diffusers"
    if model_files.is_on_hub(base, history):
        metadata["base_model"] = base.partition("@")[0]

    cache_note = f" {_NEEDS_TEXT_CACHE}" if load_model_config(model / "model.yaml").text.kind == "cached" else ""
    size = stream.size_for(photo.read(str(SHIPPED / "room.png")).shape, recipe.sizes)  # as `generate` chooses it
    return f"""---
{yaml.safe_dump(metadata, sort_keys=False)}---
# {as_markdown((repository or folder).rpartition("/")[2])}

{_render_summary(recipe, _describe_untrained(model))} It was trained with worldreel from `{base}`, for {history.step:,} steps;
`recipe.yaml` holds every option.

## Use it

```bash
{_render_shell_example(repository)}
```

This generates the video with all labels, and a page that shows it in 3-D.{cache_note}
{_render_diffusers_example(index, size, repository) if index.exists() else ""}
## What it was trained on

{_describe_run(history.describe(), clips)}
{"".join(map(_describe_earlier_run, reversed(ancestry.runs)))}
## Licence

{licence.describe()}

{restricted}
"""


def _describe_untrained(model: Path) -> list[str]:
    options = load_model_config(model / "model.yaml")
    return trained.describe_untrained(options, record.read_metadata(model))


def _render_summary(recipe: TrainRecipe, untrained: list[str]) -> str:
    """Renders the first sentences of the model card. It promises labels only if all networks have been trained."""
    lengths = " or ".join(map(str, sorted({size.frames for size in recipe.clip_sizes})))
    video = f"From one image and a prompt, this model generates a video of {lengths} frames"
    if untrained:
        return f"**{' '.join(untrained)}**\n{video}."
    return f"{video} with depth, pointmaps, cameras,\nscene flow and a motion mask."


def _render_shell_example(repository: str | None) -> str:
    generate = f'worldreel generate {repository or "."} new --image {_IMAGE} --prompt "{_PROMPT}"'
    if repository:
        return f"hf download {repository} {_IMAGE} --local-dir .\n{generate}"
    return f"{generate}  # in this folder"


def _render_diffusers_example(index: Path, size: Size, repository: str | None) -> str:
    """Renders the section of the model card that shows how to run the model with diffusers alone."""
    model = load_model_config(index.with_name("model.yaml"))
    fps = model.fps or sample.FPS
    has_geometry = model.geometry_latent

    download = ""
    image = f'"{_IMAGE}"'
    if repository:
        download = "\nfrom huggingface_hub import hf_hub_download"
        image = f'hf_hub_download("{repository}", {image})'

    unpacking = (
        "video, geometry = made.frames[0], made.geometry[0]  # the channels of geometry: depth, flow in x, flow in y"
    )
    return f"""
Without worldreel, diffusers makes the video{" and its geometry" if has_geometry else ""}:

```python
import torch
from diffusers import DiffusionPipeline
from diffusers.utils import load_image{download}

pipeline = DiffusionPipeline.from_pretrained("{repository or "."}", trust_remote_code=True)
pipeline.to("cuda" if torch.cuda.is_available() else "cpu")
made = pipeline(
    image=load_image({image}),
    prompt="{sample.prompt(_PROMPT, fps)}",
    height={size.height},
    width={size.width},
    num_frames={size.frames},
    num_inference_steps={model.sampling_steps},
    guidance_scale={model.guidance or bases.find(index.parent).guidance},
)
{unpacking if has_geometry else "video = made.frames[0]"}
```
"""


def _describe_run(steps: list[str], clips: LicenceCounts) -> str:
    """Renders the model card's summary of a training run: its history, and a table of its videos' licences."""
    licences = Counter[str]()
    for group in filter(None, clips):
        licences[group.licence or "not stated"] += group.count

    paragraphs = ["\n".join(f"* {as_markdown(line)}" for line in steps)]
    if licences:
        paragraphs.append(table("licence of the videos it was trained on", "clips", licences))
    if None in clips:
        paragraphs.append("What it was trained on could not be read in full.")
    return "\n\n".join(paragraphs)


def _describe_earlier_run(run: EarlierRun) -> str:
    return f"\n### Before that: {as_markdown(run.model)}\n\n{_describe_run(run.steps, run.clips)}\n"


def _describe_restrictions(clips: LicenceCounts) -> str:
    """Renders the model card's warning about non-commercial training data, or "" if all of it allows commercial use."""
    reasons = Counter[str]()
    for group in filter(None, clips):
        if reason := refusal(Licences(commercial_ok=True), group.licence, group.annotators):
            reasons[reason] += group.count

    if not reasons:
        return "Its data may be non-commercial." if None in clips else ""
    warning = "**Some of its training videos or labels are non-commercial, or not known to allow commercial use.**"
    return f"{warning}\n\n{table('reason', 'clips', reasons)}"


@contextmanager
def _open_in_current_layout(folder: Path) -> Iterator[Path]:
    """Yields a model's folder. A model in the layout of an earlier release is converted to a temporary folder first."""
    if not upgrade.has_old_layout(folder):
        yield folder
        return

    with TemporaryDirectory() as temporary:
        saving.save(loading.load(folder), temporary)
        if (folder / "adapters").is_dir():  # loading creates fresh adapters, so copy the trained ones
            shutil.copytree(folder / "adapters", Path(temporary, "adapters"), dirs_exist_ok=True)
        metadata = json.loads((folder / record.TRAINING).read_text()) | integrity.describe_files(Path(temporary))
        Path(temporary, record.TRAINING).write_text(json.dumps(metadata, indent=1))
        yield Path(temporary)
