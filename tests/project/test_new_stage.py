"""Add a stage to a copy of the package as DESIGN.md says, and train it from the command line."""

import re
import shutil

import pytest

from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.store.manifest import read_manifest
from tests.support import ROOT
from tests.support.checkouts import rlhf
from tests.support.ppo_models import write_policy_run
from tests.support.stage_cases import write_dialogues

SCHEMA = """
from dataclasses import dataclass
from typing import Literal

from rlhf_cli.options.schema.options import Options, opt, section
from rlhf_cli.options.schema.stages.info import StageInfo
from rlhf_cli.options.schema.stages.sft import SftConfig


@dataclass
class ScaledMethodConfig(Options):
    factor: float = opt(1.0, "factor of the loss", gt=0)


@dataclass
class ScaledConfig(SftConfig):
    stage: Literal["scaled"] = opt("scaled", "the stage this config is for")
    scaled: ScaledMethodConfig = section(ScaledMethodConfig, "the loss")


SCALED = StageInfo("scaled", ScaledConfig, "SFT with a scaled loss")
"""
ALGORITHM = """
from rlhf_cli.training.plan.supervised import dry_run
from rlhf_cli.training.run.session import as_rank
from rlhf_cli.training.supervised.text import TextObjective, TextReader
from rlhf_cli.training.supervised.train import prepare_run, train_model


class ScaledObjective(TextObjective):
    def loss(self, engine, batch):
        return {"loss": self.run.config.scaled.factor * self.text.loss(engine, batch)}


def train(config, run):
    config, bundle, data = prepare_run(config, run)
    reader = TextReader(data.train, bundle.tokenizer.pad_token_id, config.train.micro_batch_size)
    return train_model(config, run, bundle, None, lambda engine: ScaledObjective(reader, config.train, run), data)


run = as_rank(train)
"""
GROUPS = """
#   rlhf scaled model.path=runs/sft data.path=rows.jsonl scaled.factor=2
defaults:
  - model: pretrained
  - lora: none
  - data: auto
  - optim: auto
  - deepspeed: auto
  - launch: auto
"""
FILES = {
    "rlhf_cli/options/schema/stages/STAGE.py": SCHEMA,
    "rlhf_cli/stages/STAGE.py": ALGORITHM,
    "conf/STAGE.yaml": GROUPS,
}


@pytest.fixture
def checkout(tmp_path):
    root = tmp_path / "checkout"
    for folder in ("rlhf_cli", "conf"):
        shutil.copytree(ROOT / folder, root / folder)
    for name, text in FILES.items():
        (root / name.replace("STAGE", "scaled")).write_text(text)
    return root


def test_the_design_page_lists_these_files():
    section = (ROOT / "DESIGN.md").read_text().partition("## A stage\n")[2].partition("\n## ")[0]
    assert re.findall(r"(?m)^\d\. `(\S+)`", section) == list(FILES)


def test_the_stage_has_help(checkout):
    assert "SFT with a scaled loss" in rlhf(checkout, "--help")
    assert "scaled.factor" in rlhf(checkout, "scaled", "--help")


def test_a_copied_file_cannot_replace_a_stage(checkout):
    (checkout / "rlhf_cli/options/schema/stages/variant.py").write_text(SCHEMA)
    assert "stages.variant" in rlhf(checkout, "--help", exit_code=1)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_the_stage_trains_with_the_automatic_values_of_sft(checkout, tmp_path):
    words = [
        f"model.path={write_policy_run(tmp_path / 'policy')}",
        f"data.path={write_dialogues(tmp_path / 'rows.jsonl', rows=16)}",
        "generation.num_prompts=0",
        "train.log_every=1",
        "logging.tensorboard=false",
    ]
    rlhf(checkout, "scaled", *words, "scaled.factor=2", "run_dir=scaled")
    rlhf(checkout, "sft", *words, "run_dir=sft")
    scaled = read_manifest(checkout / "scaled")
    assert scaled["automatic"] == read_manifest(checkout / "sft")["automatic"]
    steps = {name: [line for line in read_metrics(checkout / name) if "loss" in line] for name in ("scaled", "sft")}
    rates = [line["learning_rate"] for line in steps["scaled"]]
    assert rates == [line["learning_rate"] for line in steps["sft"]]
    assert max(rates) == pytest.approx(1e-4)  # 2e-5 * 4096 / 800, for a narrow model on few rows
    assert steps["scaled"][0]["loss"] == pytest.approx(2 * steps["sft"][0]["loss"], rel=1e-5)
