"""With no option for length, an 8B reasoning model is planned for its long rows and responses on 8 GPUs."""

import copy
import re

import pytest

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import ReadModelConfig, WritingConfig
from rlhf_cli.stages import sft
from rlhf_cli.stages.ppo import plan as grpo
from rlhf_cli.training.plan import fit
from rlhf_cli.training.plan.inference import PolicyPlan
from tests.support.chat_templates import TEMPLATES, with_template
from tests.support.dry_run_inputs import write_model
from tests.support.simulated_runs import GIB, QWEN3_8B
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.slow


@pytest.fixture
def dry_run(tmp_path, capsys, monkeypatch):
    model = write_model(tmp_path / "model", copy.deepcopy(QWEN3_8B))
    with_template(TEMPLATES["forgets"]).save_pretrained(model)
    monkeypatch.setenv("COLUMNS", "300")

    def output(stage, rows, *options, gib=80):
        monkeypatch.setattr(fit, "PLANNED_GPUS", (gib * GIB,))
        words = [f"model.path={model}", f"data.path={write_rows(tmp_path / 'rows.jsonl', rows)}", *options]
        {"sft": sft, "grpo": grpo}[stage].dry_run(compose_stage(stage, words).config, 8)
        shown = " ".join(capsys.readouterr().out.split())
        assert f"on GPUs of {gib} GiB, it fits" in shown
        return shown

    return output


def test_sft_keeps_rows_of_24000_tokens_whole(dry_run):
    rows = [{"prompt": f"{n}?", "response": f"<think>\n{'7' * 24000}\n</think>\n\n7"} for n in range(8)]
    shown = dry_run("sft", rows)  # a digit is a token
    assert int(re.search(r"8 of 8 rows, 8 sequences, \d+ tokens \((\d+) in the loss", shown)[1]) > 8 * 24000
    assert int(re.search(r"train\.micro_batch_tokens=(\d+)", shown)[1]) > 24000
    assert "offload" not in shown.partition("it fits")[2]


@pytest.mark.parametrize(
    ("options", "gib", "limit"),
    [([], 80, 32768), ([], 20, 8192), (["data.chat_template_kwargs={enable_thinking: false}"], 80, None)],
)
@pytest.mark.exhaustive
def test_grpo_plans_for_the_longest_reasoning_that_fits(dry_run, options, gib, limit):
    rows = [{"prompt": f"{n} + 1?", "reference": str(n + 1)} for n in range(128)]
    shown = dry_run("grpo", rows, "reward.sources=[{type: math}]", *options, gib=gib)
    assert "100 of 1024 responses (128 prompts x 8)" in shown
    assert re.findall(r"planned for ([\d,]+) tokens", shown) == ([f"{limit:,}"] if limit else [])
    assert int(re.search(r"train\.micro_batch_tokens=(\d+)", shown)[1]) > (limit or 2048)


@pytest.mark.parametrize("engine", ["own", "vllm"])
def test_generation_has_room_for_a_long_response_only_on_a_large_gpu(tmp_path, engine):
    """The weights take 15.3 GiB, and the KV cache of 32,768 tokens 4.5."""
    model = ReadModelConfig(path=str(write_model(tmp_path, copy.deepcopy(QWEN3_8B))))
    short, long = (PolicyPlan(model, WritingConfig(engine=engine), length, 1, True) for length in (2048, 32768))
    assert (short.holds(22 * GIB), long.holds(22 * GIB), long.holds(40 * GIB)) == (True, False, True)
