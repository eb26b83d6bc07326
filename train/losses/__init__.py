"""The losses, one function each; `train.losses.terms` chooses and sums those that a recipe switches on.

Every loss is one number for each sample, which does not depend on the other samples or on the number of ranks. Most are
the mean of weight times error over the pixels that have a weight, and so suit any resolution. A sample without the
labels that a loss needs contributes exactly 0 to it.

docs/paper.md says where the losses differ from the paper's equations, and which options restore them.
"""
