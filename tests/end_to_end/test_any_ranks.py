"""Any number of ranks, with any memory options, gives one rank's rewards, metrics and gradients up to rounding.

RLHF_TEST_DRAWS sets the number of random runs, and RLHF_TEST_SEED selects others. A failure shows its options.
"""

from __future__ import annotations

import json
import os
import re
import shlex
from unittest import mock

import numpy as np
import pytest

from rlhf_cli.distributed.engine import Engine
from rlhf_cli.distributed.ranks import any_rank, gather_objects
from rlhf_cli.distributed.zero_state import fragments
from rlhf_cli.stages.raft import rollout as raft_rollout
from tests.support.by_pass import recomputing_only_above
from tests.support.http_server import Server
from tests.support.pairwise_inputs import grade
from tests.support.rank_draws import NUM_RANKS, POLICIES, STAGES, Draw, score_request, write_models
from tests.support.ranks import Pools, RankFailed
from tests.support.stage_cases import run_stage

pytestmark = [pytest.mark.slow, pytest.mark.distributed]
NUM_DRAWS = int(os.environ.get("RLHF_TEST_DRAWS", "2"))
SEED = int(os.environ.get("RLHF_TEST_SEED", "0"))
RESULTS = ("metrics.jsonl", "scores.jsonl", "responses.jsonl", "samples/**/*.jsonl")
ABOUT_SPEED = re.compile(r"perf/|seconds|rollout/(prefill|decode_steps|slot_use|tokens_per_step)")


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    root = tmp_path_factory.mktemp("any_ranks")
    write_models(root)
    return root


@pytest.fixture(scope="module")
def urls():
    servers = {"http": Server(), "judge": Server()}
    servers["http"].answers = [score_request]
    servers["judge"].answers = [grade]
    return {name: server.url for name, server in servers.items()}


@pytest.fixture(scope="module")
def run_checked():
    pools = Pools(checks_collectives=True)
    yield pools.run
    pools.close()


def stage_and_ranks(number):
    return STAGES[(number + SEED) % len(STAGES)], NUM_RANKS[number % len(NUM_RANKS)]


def run_recording(ranks, stage, run_dir, options):
    """Run a stage. Returns, for each optimizer step and parameter, the offset and values of this rank's gradient."""
    steps = []
    step = Engine.step

    def recording_step(engine, lr):
        norm = step(engine, lr)
        steps.append(
            {name: (own.start, own.state["exp_avg"].numpy().copy()) for name, own in fragments(engine).items()}
        )
        return norm

    with (
        mock.patch.object(Engine, "step", recording_step),
        mock.patch.object(raft_rollout, "PART", 7),
        recomputing_only_above(48),
        mock.patch.dict(os.environ, RLHF_CACHE=f"{run_dir}.cache"),  # or one run would read the other's reference
    ):
        run_stage(stage, ranks, run_dir, options)
    return steps


def gradients(by_rank):
    """The gradient of each optimizer step as one vector."""
    for step in zip(*by_rank, strict=True):
        pieces = {(name, start): part for own in step for name, (start, part) in own.items() if part.size}
        yield np.concatenate([pieces[key].ravel() for key in sorted(pieces)])


def leaves(value, place):
    if not isinstance(value, dict | list):
        yield place, value
        return
    for key, entry in value.items() if isinstance(value, dict) else enumerate(value):
        if not ABOUT_SPEED.search(str(key)):
            yield from leaves(entry, f"{place}:{key}")


def without_tied_accuracy(row):
    """Before its first update, a policy equals its reference, so only rounding orders the two responses of a pair."""
    if abs(row.get("rewards/margins", 1)) < 1e-5:
        row.pop("rewards/accuracies", None)
    return row


def results(run_dir):
    """Every logged metric, response and reward, by file, line and key."""
    found = {}
    for path in (path for pattern in RESULTS for path in run_dir.glob(pattern)):
        rows = [without_tied_accuracy(json.loads(line)) for line in path.read_bytes().splitlines()]
        found |= leaves(rows, path.relative_to(run_dir))
    return found


def differences(found, expected):
    for key in sorted(found.keys() | expected.keys()):
        value = found.get(key, "missing")
        wanted = expected.get(key, "missing")
        floor = 1e-3 if key.endswith("correlation") else 2e-5  # it divides by the spread of rewards, which may be tiny
        if value != (pytest.approx(wanted, rel=1e-3, abs=floor, nan_ok=True) if isinstance(wanted, float) else wanted):
            yield f"{key} is {value!r} instead of {wanted!r}"


@pytest.mark.parametrize("number", range(NUM_DRAWS), ids=lambda n: "{}-{}-{}_ranks".format(n, *stage_and_ranks(n)))
def test_several_ranks_give_the_result_of_one(number, root, urls, run_on_ranks, run_checked, tmp_path):
    stage, num_ranks = stage_and_ranks(number)
    draw = Draw(stage, num_ranks, f"{SEED}/{number}", root, tmp_path, urls, POLICIES[number % len(POLICIES)])
    one = tmp_path / "one"
    several = tmp_path / "several"
    function = f"{__name__}:run_recording"
    if stage in ("ppo", "grpo") and number % 3 == 0:  # both runs are branches of a third
        parent = str(tmp_path / "parent")
        run_on_ranks(1, function, stage=stage, run_dir=parent, options=[*draw.options, "ppo.num_iterations=1"])
        draw.options.append(f"ppo.continue_from={parent}")
    print(f"rlhf {stage} {shlex.join(draw.options)}\nand with: {shlex.join(draw.layout)}")
    on_one = run_on_ranks(1, function, stage=stage, run_dir=str(one), options=draw.options)
    options = draw.options + draw.layout
    on_several = run_checked(num_ranks, function, timeout=540, stage=stage, run_dir=str(several), options=options)

    found = results(several)
    expected = results(one)
    assert any(re.search("eval_|:score", key) for key in expected)
    different = list(differences(found, expected))
    assert not different, "\n".join(different)
    assert on_one[0] or stage in ("score", "evaluate")
    for gradient, wanted in zip(gradients(on_several), gradients(on_one), strict=True):
        np.testing.assert_allclose(gradient, wanted, rtol=0, atol=1e-3 * np.abs(wanted).max() + 1e-6)


def enter_different_collectives(ranks):
    return any_rank(True) if ranks.is_main else gather_objects(None)


def test_different_collectives_fail_without_waiting_for_the_timeout(run_checked):
    with pytest.raises(RankFailed, match="mismatch between collectives"):
        run_checked(2, f"{__name__}:enter_different_collectives")
