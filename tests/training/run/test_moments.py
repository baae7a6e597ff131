"""reward.normalize with a reward model that has no stored statistics."""

import pytest
import torch

from rlhf_cli import api
from rlhf_cli.data.sample import Sample
from rlhf_cli.reward.shaping import RunningMoments
from rlhf_cli.stages.raft.selection import select
from rlhf_cli.training.run.automatic import start_dry_run
from tests.support.dry_run_inputs import write_model
from tests.support.tiny_models import tiny_config


@pytest.mark.parametrize("stage", ["ppo", "raft"])
@pytest.mark.parametrize(
    ("stored", "more", "is_initial"),
    [(None, "", True), ({"mean": 1.0, "std": 2.0}, "", False), (None, ",{type:math}", False)],
)
def test_only_a_lone_model_without_statistics_gets_the_initial_ones(tmp_path, stage, stored, more, is_initial):
    architecture = tiny_config()
    architecture.id2label = {0: "score"}
    if stored:
        architecture.reward = {"type": "pairs", **stored}
    path = write_model(tmp_path / "rm", architecture, "ForSequenceClassification")
    config = api.compose(stage, [f"reward.sources=[{{path:{path}}}{more}]", "reward.normalize=true"])
    config.model.path = str(path)
    config.data.path = "prompts.jsonl"
    config.generation.max_new_tokens = 8

    config, resolver = start_dry_run(config)

    assert config.scoring.freezes_moments == is_initial != config.reward.normalizes_models
    assert resolver.record.values["derived"]["reward.moments"] == ("initial" if is_initial else "manifest")


def test_rafts_minimum_is_on_the_normalized_scale():
    words = ["reward.sources=[{path:org/rm}]", "reward.normalize=true", "reward.moments=initial", "raft.min_reward=0.5"]
    samples = [Sample.from_tokens(torch.arange(1).numpy(), torch.arange(2).numpy())] * 8
    rewards = {"model": torch.tensor([0.0, 10, 20, 24, 26, 30, 40, 50], dtype=torch.float64)}
    initial = RunningMoments(count=16, mean=20.0, m2=16 * 10.0**2)
    selection = select(api.compose("raft", words), samples, rewards, torch.zeros(8), torch.zeros(8), initial)
    assert selection.is_eligible.tolist() == [False] * 4 + [True] * 4
