"""Tests each network before its first use, on a rendered scene with known answers.

External models, plug-ins without published weights, other detectors, captioners and embedders have no proof, because the scene has
no answer that all good ones give.
"""
