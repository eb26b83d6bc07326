"""Runs the checkout beside a commit, and lists every difference in labels, readers, training and signatures.

    make compare COMMIT=main DATA=/data/videos PARTS=data RECIPE=light SET=cut.frames=49

PARTS chooses among the parts below, and ONLY among the videos of DATA. RECIPE, which is `embedded` by default, and SET
decide how videos are labeled.

* `demo` compares the labels, scores, verdicts and loss weights of the demo's videos. Arrays must be equal in every
  byte.
* `data` does the same for the videos in DATA, with one clip of 17 frames from each shot in their first 10 seconds.
* `readers` compares the order and content of three epochs of `ClipDataset` and `stream_clips` on one and two ranks, and
  the dataset's sampling weights. It also compares the stream's order after the stages `batched`, `shuffle` and
  `with_epoch`, and after it resumes, both without loader workers.
* `training` compares the losses and weights after four steps of each phase of the recipe `tiny`.
* `signatures` compares the arguments and defaults of the documented Python names, their public methods and the stream's
  methods, and the names of their attributes. It also compares the arguments and options of all commands, with their
  defaults, types, choices and ranges, and every option of the built-in recipes.

Nothing else is compared. In particular, it does not see:

* input checks, messages, help texts and type annotations;
* the options of methods that no built-in recipe uses;
* what commands other than `annotate`, `curate` and `train` write;
* the readers with other arguments, after previews, with damaged clips, or under Accelerate and Lightning.

Both versions read and train on the same synthetic clips, which the commit labels. So a change of the labels does not
show again in `readers` or `training`. For a large array, the size of a difference is estimated from 20,000 values.
build/compare.txt lists all differences, including those that the terminal leaves out.

The exit code is 0 if nothing differs, 1 if something does, and 2 if a part could not be compared. In a script, call
`make compare` without other targets, because a difference otherwise gives 2 as well.

The results of each version are cached by the content of its source and its inputs. Delete build/compare-cache after you
change a plug-in or a network's weights. WORLDREEL_NETWORK_CACHE is ignored, because it would hide a change to a
network's code.
"""

import sys
import traceback

from tests.benchmarks.comparison.exit_codes import FAILED

if __name__ == "__main__":
    try:
        from tests.benchmarks.comparison import command  # it imports the checkout, which may be broken

        sys.exit(command.run())
    except Exception:  # Python would exit with 1, which stands for a difference
        traceback.print_exc()
        sys.exit(FAILED)
