"""Migrations apply only to runs that an older release started."""

from __future__ import annotations

import pytest

from rlhf_cli import __version__
from rlhf_cli.common.files import write_json
from rlhf_cli.compat.release import started_before
from rlhf_cli.compat.result_keys import result_keys
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import RewardSourceConfig, to_dict
from rlhf_cli.runs import manifest
from rlhf_cli.runs.directory import freeze
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.training.run.partial import open_unfinished
from rlhf_cli.training.run.session import Run

TRAINING = {"stage": "rm", "train": {}}
SCORING = {"stage": "score"}


@pytest.mark.parametrize("config", [TRAINING, SCORING])
@pytest.mark.parametrize(
    ("stored", "has_choices", "expected"),
    [
        ({}, False, [True, True]),  # 0.1.0 and 0.2.0
        ({}, True, [False, True]),  # 0.3.0
        ({"started_by": __version__}, False, [False, False]),
        ({"started_by": "0.100.0"}, True, [False, False]),
    ],
)
def test_resuming_keeps_the_release_that_started_a_run(tmp_path, config, stored, has_choices, expected):
    write_json(tmp_path / "manifest.json", {"versions": {"rlhf-cli": "0.1.0"}} | stored)
    if has_choices:
        write_json(tmp_path / "choices.json", {})
    if config is TRAINING:
        (tmp_path / "checkpoints/step_00000001").mkdir(parents=True)
    for _ in range(3):
        assert [started_before(tmp_path, "0.3.0"), started_before(tmp_path)] == expected
        manifest.begin(tmp_path, config, 1)


def test_a_run_that_starts_over_belongs_to_this_release(tmp_path):
    assert not started_before(tmp_path)
    write_json(tmp_path / "manifest.json", {"versions": {"rlhf-cli": "0.1.0"}})
    assert manifest.begin(tmp_path, TRAINING, 1)["started_by"] == __version__
    assert not started_before(tmp_path)


@pytest.mark.parametrize("is_old", [False, True])
def test_old_names_of_partial_results_count_only_in_an_old_run(tmp_path, is_old):
    made_from = [to_dict(RewardSourceConfig())]
    key, old_key, _ = result_keys(made_from)
    assert key != old_key
    (tmp_path / ".parts" / old_key).mkdir(parents=True)
    write_json(tmp_path / "manifest.json", {"started_by": None if is_old else __version__})
    folder = open_unfinished(Run(compose_stage("score", []).config, tmp_path, None, None, None), made_from)
    assert folder.name == (old_key if is_old else key)


def test_an_option_may_be_missing_only_from_the_config_of_an_older_run(tmp_path):
    values = compose_stage("sft", ["conf=quickstart"]).values
    freeze(tmp_path, values)
    manifest.begin(tmp_path, values, 1)
    assert StoredRun.open(tmp_path).config["lora"]["factored_experts"] is True
    del values["lora"]["factored_experts"]
    freeze(tmp_path, values)
    with pytest.raises(ConfigError, match=r"lora\.factored_experts"):
        StoredRun.open(tmp_path).located_config()
    write_json(tmp_path / "manifest.json", {"started_by": __version__})  # by a commit without that option
    assert StoredRun.open(tmp_path).config["lora"]["factored_experts"] is False
