"""`worldreel annotate`."""

from typing import Annotated

import typer

from ...shared.process import heap, messages
from .common import Address, Inline, Out, SetAnnotate, Source, app


@app.command(example="annotate videos out --recipe light")
def annotate(
    source: Source,
    out: Out,
    recipe: Annotated[
        str,
        typer.Option(
            help="Which methods label the clips: `embedded` (no downloads), `light` (networks for a CPU), `open` "
            "(large networks for a GPU), `paper` (the paper's networks), or the path of a .yaml recipe. `auto` keeps "
            "the recipe of an existing dataset folder, and otherwise uses as much of `light` as can be downloaded."
        ),
    ] = "auto",
    set_: SetAnnotate = [],  # noqa: B006
    address: Address = None,
    inline: Inline = False,
    retry: Annotated[
        str | None,
        typer.Option(
            metavar="WHICH",
            help="Try again what failed earlier. `failed` retries every failed clip and video. "
            "`quarantined` retries only those that raised an error, crashed, hung or ran out of memory, and skips "
            "unreadable files.",
        ),
    ] = None,
    redo: Annotated[
        bool,
        typer.Option(
            "--redo",
            help="Relabel finished clips after you changed options or updated worldreel. Only the affected labels "
            "are recomputed.",
        ),
    ] = False,
    changed: Annotated[
        str | None,
        typer.Option(
            metavar="WHAT",
            help="What to do with the earlier clips of videos whose content or time range has changed. `keep` them if "
            "the new ones are other footage, or `replace` them if these are corrected versions. It is not saved for "
            "later changes.",
        ),
    ] = None,
    limit: Annotated[
        int | None, typer.Option(help="Label only this many videos, counting those already in the dataset folder.")
    ] = None,
    video_folder: Annotated[
        str | None,
        typer.Option(
            metavar="FOLDER",
            help="The folder or bucket at which the relative paths in a list of videos start. The default is the "
            "list's own folder.",
        ),
    ] = None,
    split: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Put all videos of this source into the split `train`, `validation` or `test`, also those that are "
            "labeled already. The dataset folder remembers it for videos that you add to the source later.",
        ),
    ] = None,
    dry_run: Annotated[
        bool,
        typer.Option(
            "--dry-run",
            help="Write nothing. List the labeling stages, and estimate time, disk space and downloads. "
            "For that, it cuts a few videos and labels one trial clip.",
        ),
    ] = False,
) -> None:
    """Cut videos into clips, label them, and write WebDataset shards. Run it again to resume."""
    with heap.importing():
        from ...shared import output
        from ...shared.errors import InputError
        from ...shared.files import lock, url_secrets
        from ...shared.output import kinds
        from ..annotate import captions, options, run
        from ..dataset import manifest

    source = url_secrets.remember(source)
    with manifest.remembered(out):
        output.check(out, kinds.ANNOTATION)  # before weights are downloaded
        config = options.resolve_recipe(
            recipe,
            set_,
            source,
            out,
            redo=redo,
            on_cluster=address is not None,
            fetch=not dry_run,
            video_folder=video_folder,
        )

        if dry_run:
            from ..annotate.dry_run import show

            show(source, out, config, limit=limit, address=address, video_folder=video_folder, split=split, redo=redo)
            return

        try:
            summary = run.annotate(
                source,
                out,
                config,
                inline=inline,
                address=address,
                retry=retry,
                changed=changed,
                redo=redo,
                limit=limit,
                video_folder=video_folder,
                split=split,
            )
        except lock.Locked as error:
            raise InputError(
                f"{error}. Several jobs cannot label into one dataset folder. To use several machines, run one "
                "command with `--address`, or submit pipelines/slurm.sh once (see docs/clusters.md)."
            ) from None
        with messages.warnings_last():
            summary.report()
            undescribed_clips = captions.report_missing(out, config.plan)
    summary.suggest_next_step()
    summary.refuse_many_failures(undescribed_clips)
