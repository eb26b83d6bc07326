"""Converts the reviews of earlier releases, whose saved options name a file that they applied in every run."""

from ...shared import files
from ...shared.config import yaml_text
from ...shared.process import messages
from ...shared.shards.selection import OPTIONS, has_selection, iter_selection
from . import reviews


def convert_reviews(dataset_folder: str, stored: reviews.Reviews) -> reviews.Reviews:
    """Completes the `stored` reviews of a curated dataset, so that the file which its options name is not needed."""
    file = yaml_text.read_mapping(files.join(dataset_folder, OPTIONS)).get("reviews")
    if not file:
        return stored

    messages.note(
        f"The dataset keeps your reviews, and no longer reads {file}. After a change, pass it to `--reviews`."
    )
    if stored.marks or files.exists(files.join(dataset_folder, reviews.STORED)):
        return stored.with_file(file)

    # The first releases stored no marks.
    stored = stored.with_written(_recover_rejections(dataset_folder)).with_file(file)
    if files.exists(file) and not isinstance(written := reviews.read(file), reviews.Reviews):
        return stored.with_written(written)
    messages.warning(
        f"Your reviews are no longer in {file}. The clips that you rejected stay rejected, but any `keep` marks must "
        "be given again."
    )
    return stored


def _recover_rejections(dataset_folder: str) -> reviews.Written:
    """Reads the marks that the selection gives as reasons against its clips. These are all but `keep`."""
    if not has_selection(dataset_folder):
        return {}

    prefix = "review: a person said "
    return {
        row["clip_id"]: marks
        for rows in iter_selection(dataset_folder, ["clip_id", "reasons"])
        for row in rows
        if (marks := tuple(reason.removeprefix(prefix) for reason in row["reasons"] if reason.startswith(prefix)))
    }
