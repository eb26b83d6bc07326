"""Switches off each rule of the camera stages in turn, and measures what happens to the cameras without it.

This is what goes wrong without each rule. Each figure comes from a single clip, so it does not show how common the
failure is.

* `_detect_attached_region`: A camera on a robot's wrist turns by 0.3° for a true 44°.
* `estimate_focal`: The focal length of a fixed camera above a street is 42% too short.
* `is_static`, `fit_steady_camera`: A fixed camera is not recognized. Behind a large truck, it seems to travel, and gets
  no flag (synthetic).
* `_solve_from_initializations`: The trajectory error of a drive rises from 0.05% to 5.3%.
* `_solve_from_point_subsets`, `_refit_at_fixed_noise`: The camera follows a dog or a kite surfer, and the clip loses
  its depth or its masks. On other clips, these restarts make the masks worse.
* `bridge_blocked_frames`: A person who fills the view leaves the path 9° off instead of 4° (a dancer pasted into a real
  video).
* `choose_world`: The camera follows a passing bus, and gets no flag (synthetic).
* `resolve_mirror`: Near and far can be swapped if the parallax is small.
* `fit_on_tripod`: The zoom of a sports broadcast is estimated as travel.
* `fit_while_moving`: A zoom during travel is missed (synthetic).
* `fit_rotating`: A camera that only turns is solved as one that travels.
* `find_tripod`: A rock and the forest behind it get the same depth in a telephoto shot.
* `find_readout`: The rotations of most shaky clips are worse.
* `_locate_lost_tracking`: Nothing warns of a false turn of 27°.
* `is_planar`: A flat scene gets no flag, although many camera paths explain it equally well.
* `is_graphic`: Slides and screen recordings keep the relief that the depth network invents.

The benchmark does not switch off these heuristics in `annotate/`, so test a change to them against another commit:

* `fixed/regions.py`: A banner with a wavy edge turns a pan into a fixed camera.
* `flow/large_motion.py`: The flow loses a fast wrist camera.
* `cameras/given/drift.py`: Refinement reverses an exact path in front of a bus (synthetic).
* `depth/sky.py`, `sky_verdict.py`, `far_masks.py`: The sky is trained as a near surface, or its mask flickers.
* `depth/scene_layers/correction.py`: Errors of the flow spoil good depth, and a plain road gets holes.
* `depth/scene_layers/trust.py`: Smoothing spoils the scene flow of exact depth (synthetic).
* `instances/prompts.py`, `motion/limbs.py`, `motion/plain.py`: Masks lack undetected objects, fast limbs, or most of a
  plain bus.
* `motion/voting.py`, `verify.py`, `solid.py`: Parked cars, plain walls, video screens or smoke are dynamic.
"""

import pkgutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import islice
from typing import Any
from unittest.mock import patch

from tests.benchmarks.stability.changes import measure_camera_change, rate_camera_errors
from tests.support.workers import cached_work
from worldreel.annotate import labels
from worldreel.annotate.cameras.geometry import bundle
from worldreel.annotate.flow.workspace import Workspace
from worldreel.annotate.labels import Inputs, Labels
from worldreel.annotate.plan import Plan
from worldreel.annotate.runner import Runner
from worldreel.curate.checks.degenerate import Degenerate
from worldreel.pipelines.evaluate import tables
from worldreel.pipelines.evaluate.ground_truth.truth import GroundTruth
from worldreel.pipelines.evaluate.labels.compare import compare
from worldreel.shared.clip import AnnotatedClip, Clip

RULES: dict[str, Callable[..., Any]] = {
    "inputs.attached._detect_attached_region": lambda *_: None,
    "inputs.lines.estimate_focal": lambda *_: None,
    "geometry.residuals.is_static": lambda *_: False,
    "solver.fixed_camera.fit_steady_camera": lambda *_: None,
    "solver.search._solve_from_initializations": lambda rule, *arguments: list(islice(rule(*arguments), 1)),
    "solver.search._refit_at_fixed_noise": lambda rule, problem, solution, focal: solution,
    "solver.search._solve_from_point_subsets": lambda *_: [],
    "solver.occlusion.bridge_blocked_frames": lambda rule, views, state: views,
    "solver.search.choose_world": lambda rule, views, solution, focal: (solution, True),
    "solver.zoom.fit_on_tripod": lambda *_: None,
    "solver.model.fit_rotating": lambda *_: None,
    "solver.search.resolve_mirror": lambda rule, problem, solution, focal: (solution, False),
    "solver.zoom.fit_while_moving": lambda *_: None,
    "solver.tripod.find_tripod": lambda *_: None,
    "solver.estimate.find_readout": lambda *_: 0.0,
    "solver.estimate._locate_lost_tracking": lambda *_: None,
    "geometry.planar.is_planar": lambda *_: False,
    "drawings.is_graphic": lambda *_: False,
}
"""Each rule's function in `annotate/cameras/`, with its neutral answer to the function and its arguments.

A rule fires if it answers otherwise.
"""
PACKAGE = "worldreel.annotate.cameras"
CAMERA_STAGES = ("attached", "cameras", "camera_flags")
NOTICEABLE = 0.25
"""The least change of the cameras that counts, as a share of the threshold at which they become wrong."""
WARNINGS = {
    name.removeprefix("is_")
    for name, thresholds in Degenerate()
    if thresholds and (thresholds.fail_above is not None or thresholds.flag_above is not None)
}
"""The flags with which `curate` excludes or down-weights cameras."""


@dataclass(frozen=True, kw_only=True)
class Effect:
    """What a rule did to one clip on which it fired."""

    rule: str
    video: str
    change: str
    """What is different without the rule. It is empty if nothing is."""
    judgment: str
    """`helped` or `harmed` by the ground truth. It is empty if there is none, or if it cannot tell."""


class CameraStages:
    """Computes a clip's flow, depth and instances once, and then its cameras with and without each rule."""

    def __init__(self, plan: Plan) -> None:
        names = [stage.name for stage in plan.stages]
        self._plan = Plan(plan.stages[: names.index(CAMERA_STAGES[-1]) + 1])
        self._runner = Runner(self._plan)

    def try_rules(self, name: str, clip: Clip, truth: GroundTruth | None) -> Iterator[Effect]:
        """Yields the effect of each rule that fires on this clip."""
        flow = Workspace(clip.rgb, self._runner.flow)
        inputs = self._run(
            [stage.name for stage in self._plan.stages if stage.name not in CAMERA_STAGES], clip, Labels(), flow
        )

        def solve(answers: Mapping[str, Callable[..., Any]]) -> AnnotatedClip:
            with ExitStack() as patches:
                for rule, answer in answers.items():
                    patches.enter_context(patch(f"{PACKAGE}.{rule}", _bind(answer, rule)))
                return labels.compose(clip, self._run(CAMERA_STAGES, clip, inputs, flow))

        fired: set[str] = set()
        with patch.object(bundle, "solve", cached_work.cached(bundle.solve)):
            with_rules = solve({rule: _watch(rule, fired) for rule in RULES})
            without_rule = {rule: solve({rule: RULES[rule]}) for rule in RULES if rule in fired}
        for rule, without in without_rule.items():
            change = _describe_change(with_rules, without)
            yield Effect(rule=rule, video=name, change=change, judgment=judge(with_rules, without, truth))

    def _run(self, names: Sequence[str], clip: Clip, known: Labels, flow: Workspace) -> Labels:
        for stage in self._plan.stages:
            if stage.name in names:
                stage_inputs = known.only(labels.fields_of(self._plan.inputs(stage)))
                known |= self._runner.call(stage, Inputs.from_labels(clip, stage_inputs), flow)
                flow.pairs.remember(known.flow, known.key_flow)
        return known


def judge(with_rule: AnnotatedClip, without: AnnotatedClip, truth: GroundTruth | None) -> str:
    """Says whether a rule helped or harmed. A warning helps if the cameras are wrong, and harms if they are right."""
    error, error_without = (_rate_cameras(clip, truth) for clip in (with_rule, without))
    if error is None or error_without is None:
        return ""
    if abs(error - error_without) > NOTICEABLE * max(1, min(error, error_without)):
        return "helped" if error < error_without else "harmed"
    warns, warns_without = (not WARNINGS.isdisjoint(clip.cameras.flags) for clip in (with_rule, without))
    if warns == warns_without:
        return ""
    return "helped" if warns == (error > 1) else "harmed"


def tabulate(effects: Sequence[Effect], num_clips: int) -> str:
    """Counts on how many clips each rule fired, changed the cameras or their flags, helped and harmed."""
    rows = []
    for rule in RULES:
        own = [effect for effect in effects if effect.rule == rule]
        judgments = [effect.judgment for effect in own]
        num_changed = sum(bool(effect.change) for effect in own)
        short_name = ".".join(rule.split(".")[-2:])
        rows.append((short_name, len(own), num_changed, judgments.count("helped"), judgments.count("harmed")))
    return tables.text([f"rule, on {num_clips} clips", "fired", "changed", "helped", "harmed"], rows)


def _bind(answer: Callable[..., Any], rule: str) -> Callable[..., Any]:
    function = pkgutil.resolve_name(f"{PACKAGE}.{rule}")
    return lambda *arguments: answer(function, *arguments)


def _watch(rule: str, fired: set[str]) -> Callable[..., Any]:
    """Returns a stand-in for a rule that gives the rule's own answer, and adds the rule to `fired` if it fires."""

    def answer_and_note(function: Callable[..., Any], *arguments: Any) -> Any:
        answer = function(*arguments)
        answer = list(answer) if isinstance(answer, Iterator) else answer
        if answer != RULES[rule](lambda *_: answer, *arguments):
            fired.add(rule)
        return answer

    return answer_and_note


def _describe_change(with_rule: AnnotatedClip, without: AnnotatedClip) -> str:
    cameras = with_rule.cameras, without.cameras
    change = measure_camera_change(*((each.world_from_cam, each.intrinsics[:, 0]) for each in cameras))
    flags, flags_without = (set(each.flags) for each in cameras)
    parts = [change.description] * (change.size > NOTICEABLE)
    parts += [f"+{flag}" for flag in sorted(flags_without - flags)]
    parts += [f"-{flag}" for flag in sorted(flags - flags_without)]
    return ", ".join(parts)


def _rate_cameras(clip: AnnotatedClip, truth: GroundTruth | None) -> float | None:
    """Returns the cameras' worst error as a multiple of its threshold, or None without true cameras."""
    return max(rate_camera_errors(compare(replace(clip, raw_depth=None), truth)).values(), default=None)
