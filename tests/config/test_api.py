"""The Python API."""

from __future__ import annotations

import copy
import dataclasses
import pickle
from pathlib import Path

import pytest

from rlhf_cli import api
from rlhf_cli.config.edited import compose_edited
from rlhf_cli.errors import ConfigError
from rlhf_cli.options import schema


def test_from_python_everything_is_checked_before_it_starts(tmp_path: Path) -> None:
    with pytest.raises(
        ConfigError, match="unknown stage 'merge'; stages: sft, rm, dpo, kto, ppo, grpo, raft, distill, merge-lora"
    ):
        api.compose("merge", [])
    with pytest.raises(ConfigError, match=r"^merge\.adaptor: is not an option"):
        api.compose("merge-lora", ["merge.adaptor=x"])
    config = api.compose("merge_lora", [f"run_dir={tmp_path / 'run'}"])
    with pytest.raises(ConfigError, match=r"`rlhf rm` takes a RmConfig, .*; got MergeLoraConfig"):
        api.rm(config)
    with pytest.raises(ConfigError, match=r"merge\.adapter: is required"):
        api.merge_lora(config)
    config.merge.adapter = str(tmp_path / "nowhere")  # what is missing may be set on the config
    with pytest.raises(ConfigError, match="nowhere"):
        api.merge_lora(config)
    assert not (tmp_path / "run").exists()


def test_a_mistyped_attribute_is_rejected_with_a_suggestion():
    config = api.compose("grpo", ["reward.sources=[{type: math}]"])
    for section, name, meant in [
        (config.optim, "learning_rate", "lr"),
        (config, "rundir", "run_dir"),
        (config, "optimm", "optim"),
        (config.grpo, "kl_coeff", "kl_coef"),
        (config.reward.sources[0], "wieght", "weight"),
    ]:
        with pytest.raises(ConfigError, match=rf"^{name}: .*did you mean {meant}\b"):
            setattr(section, name, 1)
        assert not hasattr(section, name)


def test_every_section_of_every_stage_rejects_unknown_attributes():
    pending = [stage.config for stage in schema.STAGES.values()]
    while pending:
        cls = pending.pop()
        with pytest.raises(ConfigError, match="nonsense"):
            cls().nonsense = 1
        inner = [schema.item_class(field.type) or field.type for field in dataclasses.fields(cls)]
        pending += filter(dataclasses.is_dataclass, inner)


@pytest.mark.parametrize(
    "duplicate", [copy.copy, copy.deepcopy, dataclasses.replace, lambda config: pickle.loads(pickle.dumps(config))]
)
def test_a_config_can_be_duplicated(duplicate):
    config = api.compose("grpo", ["grpo.kl_coef=0.25"])
    other = duplicate(config)
    assert other == config
    other.grpo = dataclasses.replace(other.grpo, kl_coef=0.5)
    assert (config.ppo.kl_coef, other.ppo.kl_coef) == (0.25, 0.5)


def test_paths_are_accepted_as_strings():
    config = api.compose("grpo", [])
    config.run_dir = Path("runs/new")
    config.model.path = Path("runs/sft")
    config.data.path = [Path("a.jsonl"), "b.jsonl"]
    config.data.template = Path("chat.jinja")
    config.deepspeed.json = {"outer": {"folders": [Path("nvme")]}}
    config.reward.sources = [{"path": Path("runs/rm")}, schema.RewardSourceConfig(path=Path("runs/other"))]

    composed = compose_edited("grpo", config, None)

    assert not composed.problems
    values = composed.values
    assert (values["run_dir"], values["model"]["path"]) == ("runs/new", "runs/sft")
    assert (values["data"]["path"], values["data"]["template"]) == (["a.jsonl", "b.jsonl"], "chat.jinja")
    assert values["deepspeed"]["json"] == {"outer": {"folders": ["nvme"]}}
    assert [source["path"] for source in values["reward"]["sources"]] == ["runs/rm", "runs/other"]
