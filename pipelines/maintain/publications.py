"""Deletes removed clips from the files that `worldreel publish` keeps for its own later use."""

from ...shared import files, output, shards
from ...shared.output import Output, kinds, record


def conversions_folder(publication_folder: str) -> str:
    """Returns the folder in which converted clips wait for their shard. It survives an interruption."""
    return files.join(record.place(publication_folder, kinds.PUBLICATION), "converted")


def clear_hub_copies(dataset_folder: str, removed_ids: set[str]) -> None:
    """Purges removed clips from the local folders in which `worldreel publish` prepares uploads to Hugging Face.

    A folder that contains such a clip is emptied, and the next `publish` rebuilds it. Temporary clip files that are not
    yet packed into shards are deleted from every folder.
    """
    copies_folder = files.join(dataset_folder, "published")
    if not files.exists(copies_folder):
        return

    for name in files.list_folder(copies_folder):
        folder = files.join(copies_folder, name.rstrip("/"))
        if output.kind_of(folder) is not kinds.PUBLICATION:
            continue
        with output.write(folder, kinds.PUBLICATION) as target:
            files.remove_folder(conversions_folder(folder))
            if any(_holds_any(target, key, removed_ids) for key in target.results):
                target.keep_only(())


def discard_unfinished(folder: str, removed_ids: set[str], kind: kinds.Kind) -> None:
    """Deletes the files of an interrupted `publish` or audit that may contain clips which the user has removed.

    The shards of the last completed command are kept.
    """
    if not removed_ids or kinds.recorded_kind(folder) is not kind:
        return

    with output.write(folder, kind) as target:  # opening the folder deletes its staged index rows
        files.remove_folder(conversions_folder(folder))
        unfinished_keys = [key for key, result in target.results.items() if not result.is_current]
        target.commit({key: None for key in unfinished_keys if _holds_any(target, key, removed_ids)})


def _holds_any(target: Output, key: str, clip_ids: set[str]) -> bool:
    """Returns whether the published shard `key` holds one of these clips. An entry without a tar holds none."""
    tars = [target.uri(name) for name in target.results[key].files if name.endswith(".tar")]
    tables = (shards.read_stored_index(tar, ["clip_id"]) for tar in tars)
    return any(clip_ids.intersection(table["clip_id"].to_pylist()) for table in tables)
