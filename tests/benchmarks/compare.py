"""Runs the checkout beside a commit, and lists every difference in what they compute, store and accept.

    make compare COMMIT=main DATA=/data/videos PARTS=data RECIPE=light SET=cut.frames=49

PARTS chooses among the parts below, and ONLY among the videos of DATA. RECIPE, which is `embedded` by default, and SET
decide how videos are labeled.

* `demo` compares the labels, scores, verdicts and loss weights of the demo's videos. Arrays must be equal in every
  byte.
* `data` does the same for the videos in DATA, with one clip of 17 frames from each shot in their first 10 seconds.
* `shards` compares the names, order and bytes of a tar's members, and the clip that is read from it. It writes a clip
  that has every optional array, with each codec and after two cuts. It also compares a tar that `annotate` writes.
* `readers` compares the order and content of three epochs of `ClipDataset` and `stream_clips` on one and two ranks, and
  the dataset's sampling weights. It also compares the stream's order after the stages `batched`, `shuffle` and
  `with_epoch`, and after it resumes, both without loader workers.
* `mirror` compares every array of a mirrored clip that has all optional arrays, and of one that was only partly read.
* `training` compares the losses, the weights, and the names and bytes of the model's files after four steps of each
  phase of the recipe `tiny`.
* `experiments` does the same for the stages `autoencoder`, `self_supervised` and `renderer`, with and without
  `latent_weight`, and for a decoder that trains only its `motion_branch` or its `motion_blend`.
* `forecast` compares the text of `train --dry-run` for small and large runs, except for the free disk space.
* `generation` compares the stored arrays, scores, provenance and ID of generated clips. They come from the included
  model, a model like the paper's and a model with a renderer, each in one window and in several. It also covers
  `--camera`, `--match-objects`, `--no-render` and `worldreel.generate`.
* `signatures` compares the arguments and defaults of the documented Python names, their public methods and the stream's
  methods, and the names of their attributes. It also compares the arguments and options of all commands, with their
  defaults, types, choices and ranges, and every option of the built-in recipes.

Nothing else is compared. In particular, it does not see:

* input checks, other messages, help texts and type annotations;
* the options of methods that no built-in recipe uses;
* what commands other than `annotate`, `curate`, `train` and `generate` write;
* published base models, checkpoints, and the forecast of the data loader's speed;
* the readers with other arguments, after previews, with damaged clips, or under Accelerate and Lightning.

Both versions read and train on the same synthetic clips, which the commit labels, and generate with the same models,
which the commit trains. So a change of the labels or of training does not show again in later parts. Neither version
knows its commit, so both write the same version into their files, unless the number of the release differs.

For a large array, the size of a difference is estimated from 20,000 values. build/compare.txt lists all differences,
including those that the terminal leaves out.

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
