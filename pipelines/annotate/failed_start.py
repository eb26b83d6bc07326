"""Takes back the recipe of an `annotate` command that fails before its first clip, as after a failed download.

Otherwise, the next command would continue with the recipe that cannot run. The list of videos, the journal and all
clips stay in the folder.
"""

from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ...shared import files
from ...shared.errors import InputError, StorageError
from ...shared.output import Output
from ...shared.process import messages
from ..dataset.progress import Progress
from ..dataset.tars import Tars
from ..maintain import replacement
from ..maintain.stored import DatasetContents
from ..recipes import AnnotateRecipe
from . import resuming

FAILED_RECIPE = "failed-recipe.yaml"
"""Keeps a recipe that the folder had before the command, and no longer uses. Its user may have edited it."""


class EarlierRecipe:
    """What a dataset folder has recorded about its recipe before a command records its own."""

    def __init__(self, target: Output, recipe: AnnotateRecipe) -> None:
        """Reads the locked folder's records. `recipe` is that of the command, which must not have been saved yet."""
        self._target = target
        self._recipe_uri = target.uri("recipe.yaml")
        self._text = files.read_bytes(self._recipe_uri) if files.exists(self._recipe_uri) else None
        self._setup = Tars(target).run
        self._recipe = recipe
        self._progress: Progress | None = None
        with suppress(ValueError):
            self._progress = Progress.read(target.folder)

    @contextmanager
    def restored_after_failure(self, progress: Progress) -> Iterator[None]:
        """Undoes the command's choice of a recipe if this block fails before `progress` has counted a new clip.

        An interruption is no failure: the next command resumes with the same recipe.
        """
        labeled_before = progress.timed_clips
        try:
            yield
        except InputError, StorageError:
            if progress.timed_clips == labeled_before:
                with suppress(InputError, StorageError):  # it would hide why the command failed
                    self._restore()
            raise

    def forget_if_all_skipped(self, progress: Progress) -> None:
        """Removes the recipe from a folder that had none before, if the finished command has skipped every clip.

        The recipe stays if a video or a clip has failed, because `--retry failed` continues with it.
        """
        all_skipped = progress.screened and not progress.annotated and not progress.failed
        if all_skipped and self._text is None and not DatasetContents(self._target).has_clips():
            self._forget()

    def _restore(self) -> None:
        """Puts the earlier recipe back, unless the folder has no clips and that recipe is the one that failed."""
        if self._text is not None:
            files.write_whole(self._recipe_uri, self._text)

        stored = DatasetContents(self._target)
        if stored.has_clips():
            self._cancel_relabeling(stored)
        elif resuming.find_changed_options(self._target.folder, self._recipe):
            self._warn_of_earlier_recipe()
        else:
            self._forget()

    def _warn_of_earlier_recipe(self) -> None:
        messages.warning(f"This command labeled no clip, so {self._target.folder} keeps its earlier recipe.")

    def _cancel_relabeling(self, stored: DatasetContents) -> None:
        """Returns a dataset with clips to its earlier setup, if the command has begun a `--redo`.

        A recipe or counts that the folder lacked are removed again, because they describe the failed command.
        """
        if self._setup is None or stored.run == self._setup:
            return
        replacement.begin_run(self._target, self._setup)

        if self._progress is None:
            Progress.remove(self._target.folder)
        else:
            self._progress.write(self._target.folder)

        if self._text is None:
            files.remove(self._recipe_uri)
            messages.warning(f"This command labeled no clip, so {self._target.folder} keeps its earlier labels.")
        else:
            self._warn_of_earlier_recipe()

    def _forget(self) -> None:
        """Removes the recipe from a folder without clips, so that the next command chooses one as for a new folder."""
        warning = f"No clip was labeled, so {self._target.folder} does not keep this recipe."
        if self._text is not None:
            self._target.put(FAILED_RECIPE, "", {FAILED_RECIPE: self._text})
            warning += f" To try it again, add `--recipe {self._target.uri(FAILED_RECIPE)}`."
        resuming.unpin_revisions(self._target)
        files.remove(self._recipe_uri)
        messages.warning(warning)
