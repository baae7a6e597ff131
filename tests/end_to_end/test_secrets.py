"""A typed key stays in config.yaml, which only its owner can read."""

import sys
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace

import pytest

from rlhf_cli.cli import main
from rlhf_cli.common.secrets import masked_word
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.options.schema import LoggingConfig, public
from rlhf_cli.reporting import trackers
from rlhf_cli.training.run.result_key import result_key
from tests.support.ppo_models import write_policy_run

SOURCE = "reward.sources=[{type: function, path: r.py, function: f, kwargs: {api_key: %s}}]"


@pytest.mark.parametrize(
    ("word", "shown"),
    [
        ("reward.sources.0.kwargs.api_key=a-b c", "reward.sources.0.kwargs.api_key=***"),
        (SOURCE % "12345678", SOURCE % "***"),
        ("ppo.loss_kwargs={pad_token_id: 151643}", None),
        ("reward.sources.0.kwargs.db_pass=483920", "reward.sources.0.kwargs.db_pass=***"),
        ("+vars.token=abc", "+vars.token=***"),
        ("generation.vllm.arguments={hf_token: abc, a: b}", "generation.vllm.arguments={hf_token: ***, a: b}"),
        (SOURCE % "'a,}b'", SOURCE % "***"),
        ('x=[{kwargs: {headers: {X-Api-Key: "a b"}}}]', "x=[{kwargs: {headers: {X-Api-Key: ***}}}]"),
        (SOURCE % "'${oc.env:KEY}'", None),
        ("ppo.loss_kwargs={pass_rate: 0.5, min_pass: 3, max_tokens: many}", None),
        ("model.tokenizer.pad_token=x", None),
    ],
)
def test_a_command_is_shown_without_its_secrets(word, shown):
    assert masked_word(word) == (shown or word)


@pytest.mark.parametrize("key", ["typed-1", "12345678"])
def test_trackers_get_no_typed_key(tmp_path, monkeypatch, key):
    monkeypatch.setitem(sys.modules, "wandb", SimpleNamespace(__spec__=ModuleSpec("wandb", None)))
    monkeypatch.setattr(trackers, "Delivery", lambda name, tracker: tracker)
    values = compose_stage("grpo", [SOURCE % key]).values
    (tracker,) = trackers.open_trackers(tmp_path, LoggingConfig(wandb=True), "run", values)
    assert "'api_key': '***'" in str(vars(tracker))


def test_a_masked_keyword_still_tells_results_apart():
    first, second = ({"kwargs": {"answer_key": column}} for column in "ab")
    assert public(first) == public(second)
    assert result_key(first) != result_key(second)


@pytest.mark.slow
@pytest.mark.usefixtures("quick_rank")
def test_only_the_private_config_of_a_run_has_its_typed_key(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    write_policy_run(tmp_path / "policy")
    Path("prompts.jsonl").write_text("".join(f'{{"prompt": "{number}"}}\n' for number in range(8)))
    Path("r.py").write_text(
        "def f(prompts, responses, api_key):\n    return [len(api_key) + len(set(text)) for text in responses]"
    )
    words = ["grpo", "model.path=policy", "data.path=prompts.jsonl", "run_dir=run", "generation.max_new_tokens=4"]
    words += ["ppo.rollout_batch_size=16", "ppo.result=last", "train.save_every=1"]
    assert main([*words, SOURCE % "typed-1", "ppo.num_iterations=1"]) == 0
    assert main(["grpo", "run_dir=run", "ppo.num_iterations=2"]) == 0
    assert main([*words, SOURCE % "typed-2", "ppo.num_iterations=2"]) == 2
    assert main(["report", "run"]) == 0
    assert "typed-" not in "".join(capfd.readouterr())
    kept = [path for path in Path().rglob("*") if path.is_file() and b"typed-" in path.read_bytes()]
    assert {(path.name, path.stat().st_mode & 0o777) for path in kept} == {("config.yaml", 0o600)}

    assert main(["grpo", "run_dir=run", "--cfg", "job"]) == 0
    Path("copy.yaml").write_text(capfd.readouterr().out)
    problems = compose_stage("grpo", ["conf=copy.yaml"]).problems
    assert [problem.key for problem in problems] == ["reward.sources[0].kwargs.api_key"]
