"""Trains the two models with which both versions generate: `plain` is the paper's, and `renderer` has a renderer.

Its argument is the folder that `write_datasets.py` has written.
"""

import sys

from tests.benchmarks.comparison.training_runs import RENDERER_WITH_DETAIL, train


def main(datasets: str) -> None:
    train([f"{datasets}/exact"], "plain", ["kind: generator", "kind: decoder"])
    train([f"{datasets}/long"], "renderer", ["kind: renderer, latent_weight: 2"], *RENDERER_WITH_DETAIL)


if __name__ == "__main__":
    main(*sys.argv[1:])
