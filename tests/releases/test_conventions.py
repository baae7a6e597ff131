"""An unfinished run keeps the form of input that its release has trained its weights on, also after a resume."""

from types import SimpleNamespace

import pytest

from rlhf_cli.common.files import write_json
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.runs import manifest
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.run.data.as_started import template_as_started, token_as_started
from rlhf_cli.training.run.model.stored_head import keep_score_scale
from tests.support.reward_models import write_decoder
from tests.support.tiny_models import tiny_config


@pytest.mark.parametrize(
    ("release", "rule", "keeps_scale", "keeps_marks"),
    [
        ("0.6.0", "rlhf", False, False),
        ("0.7.0", "transformers", True, False),
        ("0.8.0", "chat_or_text", True, True),
    ],
)
def test_a_run_that_continues_a_published_head(tmp_path, monkeypatch, release, rule, keeps_scale, keeps_marks):
    write_decoder(tmp_path / "rm", is_published=True)
    tokenizer = load_tokenizer(tmp_path / "rm")
    tokenizer.chat_template = TEMPLATES["chatml"].jinja
    monkeypatch.setattr(reward_head, "set_score_scale", lambda config, _: setattr(config, "has_scale", True))
    monkeypatch.setattr("rlhf_cli.training.run.data.as_started.from_main", lambda read: read())
    config = compose_stage("rm", [f"model.path={tmp_path / 'rm'}"]).config
    run = SimpleNamespace(run_dir=tmp_path / "run", config=config)
    (run.run_dir / "checkpoints/step_00000001").mkdir(parents=True)
    stored = {"template": "none", "template_options": {"keeps_transcripts": True} if keeps_marks else {}}
    stored |= {"schema_version": 2, "started_by": release, "data": [{"formats": ["hh"]}]}
    write_json(run.run_dir / "manifest.json", stored)

    for _ in range(2):
        architecture = tiny_config()
        keep_score_scale(config.model, architecture, run)
        assert hasattr(architecture, "has_scale") == keeps_scale
        assert token_as_started(config.model, tokenizer, "auto", run).rule == rule
        assert template_as_started(TEMPLATES["none"], run).keeps_transcripts == keeps_marks
        manifest.begin(run.run_dir, {"stage": "rm", "train": {}}, 1)


def test_the_labels_of_an_unfinished_classifier_come_from_its_last_evaluation(tmp_path):
    write_json(tmp_path / "manifest.json", {"schema_version": 2, "started_by": "0.4.0", "stage": "rm", "reward": None})
    write_json(tmp_path / "evaluation/step_00000002.json", {"reward": {"labels": ["bad", "good"]}})
    assert read_manifest(tmp_path)["labels"] == ["bad", "good"]
