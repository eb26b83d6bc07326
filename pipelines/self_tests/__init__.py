"""Tests each network before its first use, on a synthetic scene with known answers.

External models, plug-ins without published weights, other detectors, captioners and embedders have no self-test,
because good models of these kinds do not agree on one answer for the scene.
"""
