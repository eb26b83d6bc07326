"""The commands that write clips and models for others: `export` and `publish`."""

from typing import Annotated, Literal

import typer

from ...shared.errors import InputError
from ...shared.process import messages
from ...shared.process.terminal import number
from .common import RESULTS, Address, Out, Workers, app

KeptOrAll = Annotated[
    bool | None,
    typer.Option(
        "--kept/--all",
        help="Once a folder is curated, the default is the clips and frames that `worldreel curate` kept. "
        "--all adds those whose labels failed a check, but never what a filter, a review or the search for duplicates "
        "dropped. --kept refuses a folder that is not curated.",
    ),
]
Commercial = Annotated[
    bool,
    typer.Option(
        "--commercial", help="Use only clips whose video and labeling models are licensed for commercial use."
    ),
]
Shot = Annotated[
    bool,
    typer.Option(
        "--shot", help="Join consecutive clips of a video into one sequence, with one camera trajectory and one scale."
    ),
]


@app.command(rich_help_panel=RESULTS, example="export out --format colmap --to scenes")
def export(
    out: Out,
    clip: Annotated[
        str | None,
        typer.Argument(
            help="Export only the clip with this ID, even if `curate` did not keep it. By default, --format exports "
            "the whole dataset. Without --format, the default is the most reliable clip."
        ),
    ] = None,
    to: Annotated[
        str,
        typer.Option(
            metavar="FOLDER", help="The folder to write to. With --format, it may be an s3:// or gs:// address."
        ),
    ] = "export",
    format_: Annotated[
        Literal["realestate10k", "vipe", "npz", "tapvid3d", "control", "colmap", "colmap-pinhole", "nerfstudio"] | None,
        typer.Option(
            "--format",
            metavar="NAME",
            help="The format to write: "
            "realestate10k (for CameraCtrl and VideoX-Fun), vipe (for GEN3C), npz (plain arrays), tapvid3d (point "
            "tracks), control (videos for VACE and Cosmos-Transfer), colmap, colmap-pinhole (the same with "
            "undistorted frames, for Gaussian splatting), or nerfstudio.",
        ),
    ] = None,
    kept: KeptOrAll = None,
    commercial: Commercial = False,
    shot: Shot = False,
    size: Annotated[
        str | None,
        typer.Option(
            metavar="SIZE",
            help="The resolution of the export. WIDTHxHEIGHT resizes and crops at the center, `source` is the "
            "resolution of the source video, and `stored` is that of the shards. These show only the labeled part of "
            "the image. For realestate10k, nerfstudio and the COLMAP formats, `whole` or `whole:WIDTHxHEIGHT` adds "
            "the margins that were cropped for labeling. "
            "The default is `source` with --format, and `stored` without it.",
        ),
    ] = None,
    no_motion: Annotated[
        bool, typer.Option("--no-motion", help="With --format npz, leave out flow, scene flow and tracks.")
    ] = False,
    redo: Annotated[
        bool,
        typer.Option(
            "--redo",
            help="Replace files that were exported with other options, from another dataset, "
            "or from an input that is now missing, such as a source video.",
        ),
    ] = False,
    workers: Workers = None,
    address: Address = None,
) -> None:
    """Write clips in the format of another tool. Run it again to resume.

    Without --format, write one clip with all its labels: COLMAP model, nerfstudio transforms.json, PNG, EXR and .flo
    files.
    """
    if format_ is None and (kept or commercial):
        raise InputError(
            "--kept and --commercial filter many clips, so they need a --format. "
            "`worldreel export --help` lists the formats."
        )
    if format_ is None and address is not None:
        raise InputError("--address spreads many clips over a cluster, so it needs a --format")
    if no_motion and format_ != "npz":
        raise InputError("--no-motion leaves arrays out of an npz file, so it needs --format npz")

    from ..export import run
    from ..export.origin import explaining_lost_shards

    with explaining_lost_shards(out):
        if format_ is None:
            run.export(out, clip, to, size=size or "stored", shot=shot, redo=redo)
        else:
            options = {"kept": kept, "commercial": commercial, "shot": shot, "motion": not no_motion, "redo": redo}
            run.export_all(
                out, to, format_, clip_id=clip, size=size or "source", workers=workers, address=address, **options
            )


@app.command(rich_help_panel=RESULTS, example="publish out hf://datasets/USER/NAME")
def publish(
    out: Annotated[str, typer.Argument(help="What to publish: a dataset folder, a run folder, or a model's folder.")],
    dest: Annotated[
        str,
        typer.Argument(
            help="Where to publish: a folder on a disk or in a bucket, or a repository on the Hugging Face Hub. "
            "Write hf://datasets/USER/NAME for a dataset, and hf://USER/NAME for a model."
        ),
    ],
    kept: KeptOrAll = None,
    commercial: Commercial = False,
    codec: Annotated[
        Literal["compact", "plain"],
        typer.Option(
            help="How labels are stored: `compact` is compressed; `plain` is NumPy arrays, about ten times as large."
        ),
    ] = "compact",
    step: Annotated[
        int | None, typer.Option(min=1, help="For a training run, publish the checkpoint of this step.")
    ] = None,
    private: Annotated[
        bool | None,
        typer.Option(
            "--private/--public",
            help="A new repository on the Hugging Face Hub is private unless you add --public. "
            "An existing one stays as it is, and --private refuses it if it is public.",
        ),
    ] = None,
    redo: Annotated[
        bool,
        typer.Option(
            "--redo", help="Replace clips that were published from another dataset, or from files that are now missing."
        ),
    ] = False,
    dry_run: Annotated[
        bool,
        typer.Option("--dry-run", help="Only print the README that would be published. This needs no account."),
    ] = False,
    workers: Workers = None,
    address: Address = None,
) -> None:
    """Publish a dataset or a trained model, with a README that shows how to load it without worldreel."""
    from ...shared import output
    from ...shared.output import kinds
    from ..common.clip_filter import ClipFilter
    from ..export import report
    from ..export.origin import explaining_lost_shards
    from ..export.publish import clips

    if output.kind_of(out) is kinds.TRAINING or kinds.holds_model(out):
        dataset_options = {
            "--kept": kept is True,
            "--all": kept is False,
            "--commercial": commercial,
            "--codec": codec != "compact",
            "--redo": redo,
            "--workers": workers is not None,
            "--address": address is not None,
        }
        if given := ", ".join(option for option, is_given in dataset_options.items() if is_given):
            raise InputError(f"{out}: holds a model, but some options apply only to datasets; leave out {given}")

        from ..export.publish import model  # it imports torch

        card = model.publish(out, dest, step, private=private, dry_run=dry_run)
        _show_publication("the model", dest, card, dry_run=dry_run)
    else:
        if step is not None:
            raise InputError(f"{out}: is no run folder, so it has no checkpoints; leave out --step")
        with explaining_lost_shards(out):
            clip_filter = ClipFilter.of(out, kept=kept, commercial=commercial)
            if dry_run:
                publication = clips.describe(out, dest, clip_filter, codec)
            else:
                publication = clips.publish(
                    out, dest, clip_filter, codec=codec, private=private, redo=redo, workers=workers, address=address
                )
            _show_publication(number(publication.clips, "clip"), dest, publication.card, dry_run=dry_run)
            report.show_filtered(publication.left_out)
            report.show_units(publication.scale_sources)
            clips.raise_if_incomplete(publication)

    if dry_run:
        messages.next_step("repeat the command without `--dry-run` to publish.")
    else:
        messages.next_step(
            f"check the licences in {dest.rstrip('/')}/README.md, which also shows how to load the files."
        )


def _show_publication(what: str, dest: str, card: str, *, dry_run: bool) -> None:
    if dry_run:
        messages.result(*card.splitlines(), "", f"Would publish {what} to {dest}. In a dry run, nothing is written.")
    else:
        messages.result(f"Published {what} to {dest}.")
