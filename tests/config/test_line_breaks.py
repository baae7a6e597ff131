"""A backslash and an n in a stop string or a row format are a line break."""

from pathlib import Path

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch import job
from tests.support.stored_runs import take_directory


@pytest.mark.parametrize(("typed", "meant"), [(r"\ndef", "\ndef"), ("\ndef", "\ndef"), (r"\\newline", r"\newline")])
def test_an_escaped_line_break_is_decoded(typed, meant):
    config = compose_stage("sft", [f'generation.stop=["{typed}"]', f'data.row_format="{{q}}{typed}"']).config
    assert (config.generation.stop, config.data.row_format) == ([meant], "{q}" + meant)


def test_single_quotes_in_a_file_make_no_difference(tmp_path):
    (tmp_path / "own.yaml").write_text(r"generation.stop: ['\nA', " + r'"\nB"]')
    assert compose_stage("generate", [f"conf={tmp_path}/own.yaml"]).config.generation.stop == ["\nA", "\nB"]


@pytest.mark.parametrize("stored", [r"\nA", "\nA"])
def test_a_run_keeps_its_stop_string(stored, tmp_path):
    words = ["model.path=org/model", "data.path=rows.jsonl", "reward.sources=[{type: math}]", f"run_dir={tmp_path}"]
    words.append(r'generation.stop=["\nA"]')
    started = compose_stage("grpo", words)
    started.values["generation"]["stop"] = [stored]
    take_directory(tmp_path, "new", started.values, started.origin).close()
    Path(tmp_path, "checkpoints/step_00000001").mkdir(parents=True)
    resumed = compose_stage("grpo", words)
    assert (resumed.config.generation.stop, job.plan_for(resumed).state) == ([stored], "unfinished")
