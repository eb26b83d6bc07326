"""The command line. Nothing heavy is imported here, so that `worldreel --help` answers at once."""

import atexit
import functools
import inspect
import os
import signal
import sys
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Any, Literal

import typer

from shared import signals, terminal
from shared.buckets import StorageError
from shared.version import version


class _Commands(typer.Typer):
    """Refuses empty arguments: in `worldreel curate "$OUT"` without the variable, OUT would be the root of the disk."""

    def command(self, *args: Any, **options: Any) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
        register = super().command(*args, **options)

        def add(function: Callable[..., Any]) -> Callable[..., Any]:
            register(_refuse_empty(function))
            return function

        return add


def _refuse_empty(function: Callable[..., Any]) -> Callable[..., Any]:
    defaults = {name: parameter.default for name, parameter in inspect.signature(function).parameters.items()}

    @functools.wraps(function)
    def checked(**arguments: Any) -> Any:
        for name, value in arguments.items():
            if "" in (value if isinstance(value, list) else [value]) and defaults[name] != "":
                raise ValueError(f"{name.strip('_').upper()} is empty, expected a value")
        return function(**arguments)

    return checked


app = _Commands(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    help="Turn videos into clips with depth, cameras, flow, scene flow and motion masks, and train a WorldReel model on them.",
)
INSPECT, MEASURE, STUDY, CONFIGURE = "See and share clips", "Measure quality", "Experiments", "Options and downloads"
"""Groups of commands in `worldreel --help`."""
evaluate_app = _Commands(no_args_is_help=True, help="Measure labels or generated clips.")
app.add_typer(evaluate_app, name="evaluate", rich_help_panel=MEASURE)
weights_app = _Commands(
    no_args_is_help=True, help="List, download and check the published networks that a recipe needs."
)
app.add_typer(weights_app, name="weights", rich_help_panel=CONFIGURE)


def _set_option(example: str, listed_by: str = "") -> Any:
    more = f" `worldreel config {listed_by}` lists all options." if listed_by else ""
    return typer.Option("--set", help=f"Change one option, for example --set {example}. May be repeated.{more}")


Source = Annotated[
    str,
    typer.Argument(
        help="A video, a folder, a glob pattern, a list of videos (.txt, .csv, .jsonl, .parquet), an s3:// or gs:// address, or a "
        "data set as KIND:FOLDER (see `worldreel datasets`)."
    ),
]
Out = Annotated[str, typer.Argument(help="The folder of the annotated run: a path, s3:// or gs://.")]
Run = Annotated[str, typer.Argument(help="The folder of the training run.")]
Clip = Annotated[str | None, typer.Argument(help="The clip's id. Default: the least doubtful one that curate kept.")]
SetAnnotate = Annotated[list[str], _set_option("cut.fps=12", "annotate")]
SetCurate = Annotated[list[str], _set_option("keep=pass", "curate")]
SetTrain = Annotated[list[str], _set_option("batch=4", "train")]
SetSweep = Annotated[list[str], _set_option("strictness='[0,1,2]'")]
SetProtocol = Annotated[list[str], _set_option("depth.fit=none")]
CurateWith = Annotated[str, typer.Option("--recipe", help="The recipe of `curate`: default, or a .yaml file.")]
JudgeWith = "The annotators that label the generated pixels: a recipe of `annotate`."
Address = Annotated[str | None, typer.Option(help="Address of a Ray cluster that is running. Default: this machine.")]
Json = Annotated[str | None, typer.Option("--json", help="Also write all numbers to this JSON file.")]


def _print_version(asked: bool) -> bool:
    if asked:
        print(f"worldreel {version()}")
        raise typer.Exit
    return asked


@app.callback()
def _options(
    _: Annotated[
        bool, typer.Option("--version", callback=_print_version, is_eager=True, help="Print the version and exit.")
    ] = False,
) -> None:
    """Options of no command."""


@app.command()
def annotate(
    source: Source,
    out: Out,
    recipe: Annotated[
        str,
        typer.Option(
            help="embedded, light, open, paper, or a .yaml file; auto: light if it can be had, else embedded."
        ),
    ] = "auto",
    set_: SetAnnotate = [],  # noqa: B006
    address: Address = None,
    inline: Annotated[bool, typer.Option("--inline", help="Annotate in this process, for debugging.")] = False,
    retry: Annotated[
        str | None,
        typer.Option(
            help="Try clips again that failed in an earlier run. `failed`: all of them; `quarantined`: those that crashed, "
            "hung or ran out of memory."
        ),
    ] = None,
    redo: Annotated[bool, typer.Option("--redo", help="Use a changed recipe; redo only what it changes.")] = False,
    limit: Annotated[int | None, typer.Option(help="Take at most this many videos.")] = None,
) -> None:
    """Cut videos into clips, label them, and write WebDataset shards. Run it again to continue where it stopped."""
    from pipelines import annotation, recipes

    base: Any = recipe
    if recipe == "auto":
        base, why = recipes.automatic(out)
        print(why, file=sys.stderr)
    elsewhere = recipes.without_gpu(recipe, out, on_cluster=address is not None)
    config = recipes.annotate_recipe(base, [*elsewhere, *set_], source)
    print(annotation.annotate(source, out, config, inline=inline, address=address, retry=retry, redo=redo, limit=limit))


@app.command()
def curate(
    out: Out,
    recipe: CurateWith = "default",
    set_: SetCurate = [],  # noqa: B006
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Print what would change and write nothing.")] = False,
    explain: Annotated[str | None, typer.Option(help="Only print the scores and verdicts of this clip id.")] = None,
    reviews: Annotated[
        str | None, typer.Option(help="Reviews saved from the report page: they override the checks.")
    ] = None,
    materialize: Annotated[str | None, typer.Option(hidden=True)] = None,  # of b531e8c
) -> None:
    """Decide which clips to keep, with reasons. Writes selection.parquet and report/index.html."""
    from pipelines import curation, recipes

    config = recipes.curate_recipe(recipe, set_)
    config = config.changed(reviews=reviews) if reviews else config
    summary = curation.curate(out, config, dry_run=dry_run, explain=explain)
    if materialize and summary and not dry_run:
        command = terminal.command("worldreel", "publish", out, materialize, "--kept")
        print(f"--materialize is now a command of its own: {command}", file=sys.stderr)
        publish(out, materialize, kept=True)


@app.command()
def train(
    out: Out,
    run: Run,
    recipe: Annotated[str, typer.Option(help="tiny, small, medium, paper, or a .yaml file.")] = "tiny",
    set_: SetTrain = [],  # noqa: B006
    address: Annotated[str | None, typer.Option(help="Ray cluster to train on. Default: this machine.")] = None,
    ranks: Annotated[
        int | None, typer.Option(min=1, help="Processes, one per GPU. Default: all GPUs of the cluster.")
    ] = None,
    dry_run: Annotated[bool, typer.Option(help="Only print the data, memory and time it would take.")] = False,
) -> None:
    """Train the video generator and the geometry decoder on the kept clips. Run it again to resume.

    For several GPUs use torchrun, --ranks or --address. OUT may be rooms:COUNT, to train on synthetic rooms.
    """
    from pipelines import recipes
    from train.data import clips

    config = recipes.recipe_of_run(run, recipe, set_)
    if not (out.startswith("rooms:") or os.path.exists(f"{run}/model")):  # a finished run needs no data
        clips.find(out)
    from pipelines import training  # it takes seconds to load, and a run without a selection is refused at once

    if dry_run:
        print(training.plan(out, run, config, ranks or 1))
    else:
        training.train(out, run, config, address=address, ranks=ranks)


@app.command()
def generate(
    run_and_out: Annotated[
        list[str],
        typer.Argument(
            metavar="[RUN] OUT",
            help="The folder of a training run, or USER/NAME on the hub (default: the small model that ships), and the folder to "
            "write.",
        ),
    ],
    image: Annotated[str, typer.Option(help="The picture that the video starts with.")],
    prompt: Annotated[str, typer.Option(help="What happens in the video.")] = "",
    then: Annotated[
        list[str] | None, typer.Option(help="What happens next, in further frames (experimental). Can be repeated.")
    ] = None,
    step: Annotated[
        int | None,
        typer.Option(min=1, help="Use the checkpoint of this step. Default: the finished model, or the newest."),
    ] = None,
    seed: Annotated[int, typer.Option(help="The same seed gives the same video.")] = 0,
    steps: Annotated[int | None, typer.Option(min=1, help="Denoising steps. Default: the model's own.")] = None,
    sampler: Annotated[
        Literal["ddim", "dpm"], typer.Option(help="ddim is deterministic; dpm adds noise at every step.")
    ] = "ddim",
    guidance: Annotated[
        float | None, typer.Option(min=1.0, help="Classifier-free guidance, 1: off. Default: the model's own.")
    ] = None,
    frames: Annotated[
        int | None, typer.Option(help="4N + 1; more than the model makes at once are experimental.")
    ] = None,
    overlap: Annotated[int | None, typer.Option(help="With --frames: frames that two windows share, 4N + 1.")] = None,
    gate: Annotated[
        bool, typer.Option(help="Set scene flow to 0 outside the motion mask; a painter always does.")
    ] = True,
    render: Annotated[
        bool,
        typer.Option(help="Render the picture through the generated world, which keeps it sharp, if the model can."),
    ] = True,
) -> None:
    """Generate a video with depth, pointmaps, cameras, scene flow and motion masks from one image and a prompt."""
    from pipelines import hub
    from shared import photo

    *run, out = run_and_out
    if len(run) > 1:
        raise typer.BadParameter(f"expected [RUN] OUT, found {len(run_and_out)} folders")
    picture = photo.read(image)
    model = str(hub.model_folder(run[0])) if run else None
    from pipelines import training  # it takes seconds to load, and a bad picture or folder is refused at once

    training.generate(
        model,
        out,
        picture,
        prompt,
        then=then or (),
        step=step,
        seed=seed,
        steps=steps,
        method=sampler,
        guidance=guidance,
        frames=frames,
        overlap=overlap,
        gate_scene_flow=gate,
        render=render,
    )


@app.command()
def demo(folder: Annotated[str, typer.Argument(help="The folder to write.")] = "demo") -> None:
    """Annotate, curate, train and generate once, on a short video that ships with a package. Needs no GPU."""
    from pipelines import demo as demo_

    demo_.demo(folder)


@app.command(rich_help_panel=INSPECT)
def status(out: Out, json_: Annotated[bool, typer.Option("--json", help="Print JSON, for programs.")] = False) -> None:
    """Show how far an annotation or a training is, while it works or afterwards."""
    from pipelines import status as status_

    status_.show(out, as_json=json_)


@app.command(rich_help_panel=INSPECT)
def clips(
    out: Out,
    kept: Annotated[bool, typer.Option("--kept", help="Only clips that curate kept.")] = False,
    reason: Annotated[str | None, typer.Option(help="Only clips with this text in one of their reasons.")] = None,
    json_: Annotated[bool, typer.Option("--json", help="Print one JSON object per line.")] = False,
) -> None:
    """List the clips of a run: id, verdict, source, reasons."""
    from pipelines import clips as clips_

    clips_.show(out, kept=kept, reason=reason, as_json=json_)


@app.command(rich_help_panel=INSPECT)
def look(
    out: Out,
    clip: Clip = None,
    to: Annotated[str, typer.Option(help="The folder to write.")] = "look",
    beside: Annotated[str | None, typer.Option(help="Another run with the same clip, such as its truth.")] = None,
    ply: Annotated[str | None, typer.Option(help="Also write the points to this .ply file.")] = None,
    rerun: Annotated[str | None, typer.Option(help="Also write all labels to this .rrd file, for rerun.")] = None,
) -> None:
    """Write a web page that shows one clip: its 3-D world, its labels as videos, its verdict. Opens without a server."""
    from pipelines import look as look_

    look_.look(out, clip, to, beside=beside, ply=ply, rerun=rerun)


@app.command(rich_help_panel=INSPECT)
def export(
    out: Out, clip: Clip = None, to: Annotated[str, typer.Option(help="The new folder to write.")] = "export"
) -> None:
    """Write one clip for other tools: COLMAP model, nerfstudio transforms.json, PNG images, PNG and EXR depth, .flo flow."""
    from pipelines import exporting

    exporting.export(out, clip, to)


@app.command(rich_help_panel=INSPECT)
def publish(
    out: Annotated[str, typer.Argument(help="The folder of an annotated run, or of a training run.")],
    dest: Annotated[
        str, typer.Argument(help="A folder; hf://datasets/USER/NAME for clips, hf://USER/NAME for a model.")
    ],
    kept: Annotated[bool, typer.Option("--kept", help="Only clips that curate kept.")] = False,
    commercial: Annotated[bool, typer.Option("--commercial", help="Only clips licensed for commercial use.")] = False,
    codec: Annotated[
        Literal["compact", "plain"], typer.Option(help="plain: exact numpy arrays, ten times as large.")
    ] = "compact",
    step: Annotated[
        int | None, typer.Option(min=1, help="Of a training run: publish the checkpoint of this step.")
    ] = None,
    private: Annotated[
        bool, typer.Option("--private", help="On the hub: make a repository that only you see.")
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only print what would be published, as its card says it. Needs no account."),
    ] = False,
) -> None:
    """Write a run's clips as a data set, or a trained model, with a card. Others can load it without worldreel."""
    from pipelines import publishing, status

    if status.holds_training(out):
        from pipelines import publishing_model  # it imports torch

        card = publishing_model.publish(out, dest, step, private=private, dry_run=dry_run)
        done = f"the model is published in {terminal.plain(dest)}"
    else:
        options = {"kept": kept, "commercial": commercial, "private": private, "dry_run": dry_run}
        found = publishing.publish(out, dest, codec=codec, **options)
        done = f"{found.clips} clips published in {terminal.plain(dest)}, {found.left_out.total()} left out"
        card = found.card
    print(f"{card}\ndry run, nothing is written: {done}" if dry_run else f"{done}; see its README.md")


@app.command(rich_help_panel=MEASURE)
def audit(
    source: Annotated[str, typer.Argument(help="A data set (KIND:FOLDER), or the folder of an annotated run.")],
    report: Annotated[str, typer.Argument(help="The folder to write the findings and their page to.")],
    sample: Annotated[int | None, typer.Option(min=1, help="Audit only this many clips, always the same ones.")] = None,
    repair: Annotated[str | None, typer.Option(help="Also write correct and repaired clips to this folder.")] = None,
    workers: Annotated[int | None, typer.Option(min=1, help="Number of processes. Default: one per core.")] = None,
    address: Address = None,
) -> None:
    """Find wrong labels and name the cause, by comparing them with optical flow measured in each clip's frames."""
    from pipelines.studies import auditing

    auditing.run(source, report, sample=sample, repair=repair, workers=workers, address=address)


@app.command(rich_help_panel=MEASURE)
def calibrate(
    clips: Annotated[str, typer.Argument(help="A run with true labels; with --truth or --reviews, estimated ones.")],
    truth: Annotated[str | None, typer.Option(help="A run with the true labels: compare verdicts with errors.")] = None,
    reviews: Annotated[
        str | None, typer.Option(help="Reviews saved from the report: compare verdicts with them.")
    ] = None,
    to: Annotated[str | None, typer.Option(help="Also write the page to this Markdown file.")] = None,
    recipe: CurateWith = "default",
    set_: SetCurate = [],  # noqa: B006
) -> None:
    """Measure how well the checks of `curate` find wrong labels: corrupted on purpose, or the errors of an annotator."""
    from pipelines import recipes
    from pipelines.studies import calibration

    config = recipes.curate_recipe(recipe, set_)
    if reviews is not None:
        calibration.compare_with_reviews(clips, reviews, config, to)
    elif truth is not None:
        calibration.compare_with_truth(clips, truth, config, to)
    else:
        calibration.corrupt_and_measure(clips, config, to)


@app.command(rich_help_panel=MEASURE)
def score(out: Out) -> None:
    """Compute scores that clips lack because their check is newer than they are. Existing scores stay."""
    from pipelines import scoring

    scoring.score(out)


@evaluate_app.command("labels")
def evaluate_labels(
    pred: Annotated[str, typer.Argument(help="The labels to measure: a run's folder, or a folder per video.")],
    truth: Annotated[
        str,
        typer.Argument(
            help="The true labels: a run's folder, .npz truth files, a data set (sintel:FOLDER), or a folder with one folder "
            "per video."
        ),
    ],
    protocol: Annotated[
        str | None,
        typer.Option(help="Use published rules: monst3r, cut3r, pi3, vggt, vggt-omega, depthcrafter, davis, or all."),
    ] = None,
    set_: SetProtocol = [],  # noqa: B006
    json_: Json = None,
) -> None:
    """Compare depth, cameras, flow, scene flow and motion masks with true labels, per clip and in total."""
    from pipelines.studies import evaluate

    evaluate.print_labels(pred, truth, json_, protocol=protocol, overrides=set_)


@evaluate_app.command("model")
def evaluate_model(
    generated: Annotated[
        list[str], typer.Argument(help="Folders written by `worldreel generate`, or of any model's videos.")
    ],
    recipe: Annotated[str, typer.Option(help=JudgeWith)] = "embedded",
    set_: SetAnnotate = [],  # noqa: B006
    json_: Json = None,
    subject: Annotated[str | None, typer.Option(help="DINO weights. Default here and below: the fetched ones.")] = None,
    background: Annotated[str | None, typer.Option(help="CLIP weights, for background consistency.")] = None,
    image_background: Annotated[str | None, typer.Option(help="DreamSim folder, for i2v background.")] = None,
    interpolator: Annotated[str | None, typer.Option(help="AMT weights, for motion smoothness.")] = None,
    fid: Annotated[str | None, typer.Option(help="Inception network as TorchScript; FID also needs --real.")] = None,
    fvd: Annotated[str | None, typer.Option(help="I3D network as TorchScript; FVD also needs --real.")] = None,
    real: Annotated[str | None, typer.Option(help="Shards or videos of real clips, for FID and FVD.")] = None,
    fvd_frames: Annotated[int, typer.Option(min=1, help="FVD looks at this many first frames of each clip.")] = 16,
    images: Annotated[
        str | None, typer.Option(help="The pictures that the videos start from, named as the videos.")
    ] = None,
) -> None:
    """Measure motion, picture quality and geometry of generated clips, in the layout of the paper's tables.

    `worldreel weights fetch --recipe evaluate` downloads the networks that some columns need.
    """
    from pipelines import recipes
    from pipelines.studies import model_evaluation

    options = model_evaluation.Networks(
        subject=subject,
        background=background,
        image_background=image_background,
        interpolator=interpolator,
        fid=fid,
        fvd=fvd,
        real=real,
        fvd_frames=fvd_frames,
        images=images,
    )
    judges = recipes.annotate_recipe(recipe, [*recipes.without_gpu(recipe), *set_])
    model_evaluation.evaluate_model(generated, judges, json_, options=options)


@evaluate_app.command("latents")
def evaluate_latents(
    out: Out,
    recipe: Annotated[str, typer.Option(help="The training recipe that names the VAE.")] = "tiny",
    set_: SetTrain = [],  # noqa: B006
    clips: Annotated[int, typer.Option(min=1, help="Measure at most this many kept clips.")] = 8,
) -> None:
    """Measure how much depth and flow change when the video VAE encodes and decodes them."""
    from pipelines import recipes
    from pipelines.studies import model_evaluation

    model_evaluation.evaluate_latents(out, recipes.train_recipe(recipe, set_), clips)


@evaluate_app.command("rooms")
def evaluate_rooms(
    folder: Annotated[str, typer.Argument(help="The folder to write scores.json, clips.png and clips.webp to.")],
    run: Annotated[str | None, typer.Option(help="A run trained on rooms. Default: the model that ships.")] = None,
    count: Annotated[int, typer.Option(min=1, help="Number of rooms, none of them trained on.")] = 50,
    render: Annotated[bool, typer.Option(help="As in `generate`.")] = True,
) -> None:
    """Generate synthetic rooms from their first frame and caption, and compare them with the true continuation."""
    from pipelines.studies import rooms_evaluation

    for name, value in rooms_evaluation.evaluate(run, folder, count=count, render=render).items():
        print(f"{name:20} {value:.3f}")


@app.command(rich_help_panel=STUDY)
def ablate(
    out: Out,
    folder: Annotated[str, typer.Argument(help="The folder to write the runs, the table and the plot to.")],
    recipe: Annotated[str, typer.Option(help="tiny, small, medium, paper, or a .yaml file.")] = "small",
    arms: Annotated[str, typer.Option(help="Names of the variants to train, separated by commas.")] = (
        "base_finetuned,without_geometry_latent,without_joint,frozen_backbone,full"
    ),
    seeds: Annotated[str, typer.Option(help="Seeds, separated by commas; each trains every variant.")] = "0",
    clips: Annotated[int, typer.Option(min=1, help="Measure on this many clips of the test split.")] = 16,
    steps: Annotated[int | None, typer.Option(min=1, help="Denoising steps. Default: the model's own.")] = None,
    annotators: Annotated[str, typer.Option(help=JudgeWith)] = "embedded",
    at_once: Annotated[int, typer.Option(min=1, help="Number of runs to train at the same time.")] = 1,
    set_: SetTrain = [],  # noqa: B006
) -> None:
    """Train the variants of the paper's ablation and compare them on held-out clips. Run it again to continue."""
    from pipelines import recipes
    from pipelines.studies import ablation

    ablation.ablate(
        out,
        folder,
        recipes.train_recipe(recipe, set_),
        arms.split(","),
        [int(seed) for seed in seeds.split(",")],
        recipes.annotate_recipe(annotators, recipes.without_gpu(annotators)),
        clips=clips,
        steps=steps,
        at_once=at_once,
    )


@app.command(rich_help_panel=STUDY)
def sweep(
    out: Out,
    folder: Annotated[str, typer.Argument(help="The folder to write the runs, the table and the plot to.")],
    recipe: Annotated[str, typer.Option(help="default, or a .yaml file such as FOLDER/sweep.yaml.")] = "default",
    set_: SetSweep = [],  # noqa: B006
) -> None:
    """Train on clips selected by limits of different strictness, and compare the models. Run it again to continue."""
    from pipelines.studies import sweep as sweep_

    sweep_.sweep(out, folder, sweep_.sweep_recipe(recipe, set_))


@app.command("config", rich_help_panel=CONFIGURE)
def config_(
    command: Annotated[Literal["annotate", "curate", "train"], typer.Argument(help="The command to list options of.")],
    recipe: Annotated[str | None, typer.Option(help="One of the command's recipes, or a .yaml file.")] = None,
    set_: Annotated[list[str], _set_option("cut.fps=12")] = [],  # noqa: B006
) -> None:
    """Print all options of a recipe with meaning, range and default, as YAML to save, edit and use with --recipe."""
    from pipelines import recipes

    print(recipes.explained(command, recipe, set_), end="")


@app.command(rich_help_panel=CONFIGURE)
def datasets(
    name: Annotated[str | None, typer.Argument(help="Show this data set only, with its options.")] = None,
) -> None:
    """List the data sets that `annotate` and `audit` read: how to name them, where to get them, licence, size, layout."""
    from pipelines import datasets as datasets_

    datasets_.show(name)


@app.command("check-cluster", rich_help_panel=CONFIGURE)
def check_cluster(
    address: Annotated[str, typer.Option(help="Address of the Ray cluster: auto on one of its machines.")] = "auto",
    recipe: Annotated[
        str, typer.Option(help="The recipe that will run there: embedded, light, open, paper, or a .yaml file.")
    ] = "embedded",
    set_: SetAnnotate = [],  # noqa: B006
    source: Annotated[str | None, typer.Option(help="The videos: can every machine read them?")] = None,
    out: Annotated[str | None, typer.Option(help="The folder of the run: can every machine write to it?")] = None,
) -> None:
    """Check every machine of a cluster before a run: packages, weights, keys, disks, limits."""
    from pipelines import check_cluster as check
    from pipelines import recipes

    check.check(address, recipe, recipes.annotate_recipe(recipe, set_), source=source, out=out)


@app.command("cache-text", rich_help_panel=CONFIGURE)
def cache_text(
    out: Out,
    folder: Annotated[str, typer.Argument(help="The folder to write the embeddings to.")],
    recipe: Annotated[str, typer.Option(help="The training recipe that names the text encoder.")] = "paper",
    set_: SetTrain = [],  # noqa: B006
) -> None:
    """Embed the captions of the kept clips once, so that training does not need the text encoder."""
    from pipelines import recipes, training

    training.cache_text(out, folder, recipes.train_recipe(recipe, set_))


WeightsRecipe = Annotated[
    str,
    typer.Option(
        "--recipe", help="embedded, light, open, paper, or a .yaml file; evaluate: the networks of `evaluate model`."
    ),
]


@weights_app.command("list")
def weights_list(recipe: WeightsRecipe = "paper", set_: SetAnnotate = []) -> None:  # noqa: B006
    """List the networks: address, size, licence, and where they are on this machine."""
    from pipelines import recipes, weights
    from pipelines.studies import judges

    if recipe == "evaluate":
        weights.show(judges.rows())
        return
    training = weights.base_model(recipes.TRAIN[recipe]) if recipe in recipes.TRAIN else []
    weights.show([*weights.list_rows(recipes.annotate_recipe(recipe, set_)), *training])


@weights_app.command("fetch")
def weights_fetch(
    recipe: WeightsRecipe = "paper",
    set_: SetAnnotate = [],  # noqa: B006
    training: Annotated[
        bool, typer.Option("--training", help="Also the base model that `train` starts from: 21 GB.")
    ] = False,
) -> None:
    """Download the networks that are missing. Some licences must first be accepted with --set; the refusal says how."""
    from pipelines import recipes, weights
    from pipelines.studies import judges

    if recipe == "evaluate":
        weights.show(judges.rows(fetched=True))
        return
    weights.show(weights.fetch(recipes.annotate_recipe(recipe, set_)))
    if training:
        weights.show(weights.base_model(recipes.TRAIN["paper"], fetched=True))


@weights_app.command("check")
def weights_check(recipe: WeightsRecipe = "paper", set_: SetAnnotate = []) -> None:  # noqa: B006
    """Check that every file is on this machine and holds the tensors that its network expects."""
    from pipelines import recipes, weights
    from pipelines.studies import judges

    if recipe == "evaluate":
        judges.check()
        weights.show(judges.rows())
        return
    weights.show(weights.check(recipes.annotate_recipe(recipe, set_), recipe))


_INTERRUPTED = 130
"""The exit status that Typer gives for KeyboardInterrupt."""
_UsageError: Any = typer.BadParameter.__base__
"""The base class of all errors in a command line. Typer has no public name for it."""


def main() -> None:
    """`run` as a process of its own, which ends at once after its output is flushed.

    Without this, native threads of libraries that are still starting sometimes abort the process at exit.
    """
    status = 1
    os.environ["PYTHONSAFEPATH"] = "1"  # no process that we start imports a `random.py` from the working directory

    def exit_at_once() -> None:
        with suppress(OSError):
            sys.stdout.flush()
            sys.stderr.flush()
        os._exit(status)

    atexit.register(exit_at_once)  # registered before any library is loaded, so it is called last
    status = run()
    sys.exit(status)


def run() -> int:
    """Run the command and return its exit status. Every refusal is one sentence on stderr, and a status other than 0."""
    try:
        with signals.handled(signal.SIGTERM, _interrupt):
            status = app(prog_name="worldreel", standalone_mode=False)
    except SystemExit as ended:
        return ended.code if isinstance(ended.code, int) else 1
    except _UsageError as error:
        message = error.format_message().rstrip(".")
        if message:  # empty if a command without arguments has printed its help
            command = error.ctx.command_path if error.ctx else "worldreel"
            sentence = f"{message[0].lower()}{message[1:]}; see `{command} --help`"
            print(f"{command.replace(' ', ': ')}: {sentence}", file=sys.stderr)
        return error.exit_code
    except (ValueError, StorageError) as refusal:
        print(f"worldreel: {terminal.plain(str(refusal))}", file=sys.stderr)
        return 1
    except OSError as error:
        print(f"worldreel: {error.filename or 'input or output'}: {error.strerror or error}", file=sys.stderr)
        return 1
    if status == _INTERRUPTED:
        print("worldreel: interrupted; run the same command again to go on", file=sys.stderr)
    return status or 0


def _interrupt() -> None:
    """Lets SIGTERM end every command as Ctrl-C does: spot machines get it before they are taken away, and containers when they are
    stopped, where it would otherwise be ignored. `train` saves a checkpoint first."""
    raise KeyboardInterrupt


if __name__ == "__main__":
    main()
