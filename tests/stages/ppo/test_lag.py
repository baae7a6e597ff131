"""ppo.lag through the stage: the same prompts in the same order, fewer decode steps, and exact resumes."""

from __future__ import annotations

import json
from unittest import mock

import pytest

from rlhf_cli.commands.report.page import write_report
from rlhf_cli.common.files import write_json
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.launch.job import checked
from rlhf_cli.rollout.engine import BuiltinEngine
from rlhf_cli.rollout.vllm.process import VllmProcess
from rlhf_cli.runs.input_files import Input, files_of
from rlhf_cli.stages.ppo import dry_run
from rlhf_cli.stages.ppo.flight import Flight
from tests.support import rl_cases
from tests.support.rl_cases import Runs, assert_same_run, function, lines, rows
from tests.support.stage_cases import write_rows
from tests.support.stand_in_vllm import write_python
from tests.support.tool_cases import write_calling_policy, write_tools
from tests.support.vllm_cases import python as python

pytestmark = pytest.mark.distributed
COMMON = ["logging.log_samples_every=1", "train.save_every=1", "data.validation_split_percentage=0", "ppo.ppo_epochs=1"]
VARIED = [*COMMON, "generation.max_new_tokens=24", "generation.batch_size=8", "ppo.rollout_batch_size=8"]
GRPO = ["method=grpo", "ppo.samples_per_prompt=4"]
FROZEN = "optim.lr=1e-30"


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("lag")


@pytest.fixture(scope="module")
def ppo(root, run_on_ranks):
    return Runs("ppo", root, run_on_ranks, num_held_out=4)


def trained(run_dir, *columns):
    """For each iteration, these columns of its responses."""
    files = sorted(run_dir.glob("samples/iteration_*.jsonl"))
    return [[[row[column] for column in columns] for row in rows(file)] for file in files]


def in_flight(run_dir):
    newest = max(run_dir.glob("checkpoints/step_*"))
    return json.loads((newest / "in_flight" / "responses.json").read_text())["responses"]


def test_tokens_in_flight_do_not_identify_a_checkpoints_weights(tmp_path):
    """They are equal in all finished runs, and change when a step is saved again."""
    folder = tmp_path / "step_00000001" / "in_flight"
    folder.mkdir(parents=True)
    generator = mock.MagicMock(**{"run.run_dir": tmp_path})
    write_json(tmp_path / "manifest.json", {})
    Flight(generator, mock.MagicMock()).checkpoint_part().write(folder)
    assert any(folder.iterdir())
    assert files_of(Input("model.path", "checkpoints", str(tmp_path))) == {}


def test_with_fixed_weights_lag_changes_only_the_decode_steps(ppo, tmp_path):
    words = [*VARIED, *GRPO, FROZEN, "generation.stop=[a]", "generation.max_new_tokens=40", "ppo.num_iterations=6"]
    ppo.run(tmp_path / "0", *words)
    ppo.run(tmp_path / "2", *words, "ppo.lag=2")
    assert trained(tmp_path / "2", "prompt", "response", "score") == trained(
        tmp_path / "0", "prompt", "response", "score"
    )
    waiting = lines(tmp_path / "0")
    lagging = lines(tmp_path / "2")
    for line, lengths in zip(waiting, trained(tmp_path / "0", "tokens"), strict=True):
        steps = line["text/length"] / line["rollout/tokens_per_step"]  # of a response; the last one has drafts
        saved = round(len(lengths) * (line["text/length"] - steps))
        assert [line["rollout/decode_steps"] + saved] == max(lengths)
        assert line["rollout/slot_use"] == pytest.approx(steps / line["rollout/decode_steps"])
        assert line["rollout/lag"] == line["rollout/prefilled_again_tokens"] == 0
    steps = [sum(line["rollout/decode_steps"] for line in run) for run in (waiting, lagging)]
    assert steps[1] < 0.75 * steps[0]
    assert lagging[0]["rollout/slot_use"] > 0.9
    assert lagging[0]["rollout/max_lag"] == 0
    assert max(line["rollout/max_lag"] for line in lagging) == 2
    assert any(line["rollout/prefilled_again_tokens"] for line in lagging)
    assert not any(line["rollout/capped_weights"] for line in lagging)
    assert max(abs(line["objective/kl"]) for line in lagging) < 1e-3
    assert in_flight(tmp_path / "2") == []
    assert "`ppo.lag=2`" in (tmp_path / "2" / "model" / "README.md").read_text()
    assert "ppo.lag" not in (tmp_path / "0" / "model" / "README.md").read_text()
    write_report([tmp_path / "2"], tmp_path / "report.html")
    assert "Lag: oldest token" in (tmp_path / "report.html").read_text()


def count_engine_calls(ranks, run_dir, words, always_opens):
    """Run PPO, and return how often it woke the engine and how often it opened it."""
    with (
        mock.patch.object(Flight, "needs_engine", (lambda *_: True) if always_opens else Flight.needs_engine),
        mock.patch.object(BuiltinEngine, "awake", autospec=True, side_effect=BuiltinEngine.awake) as woken,
        mock.patch.object(BuiltinEngine, "open", autospec=True, side_effect=BuiltinEngine.open) as opened,
    ):
        rl_cases.run(ranks, "ppo", run_dir, words)
    return [woken.call_count, opened.call_count]


@pytest.mark.exhaustive
def test_a_finished_batch_needs_no_engine(ppo, run_on_ranks, tmp_path):
    options = [*VARIED, *GRPO, "ppo.lag=2", "generation.batch_size=24", "generation.stop=[a]", "train.eval_every=0"]
    words = ppo.words(*options, "ppo.num_iterations=5")

    def calls(name):
        case = {"run_dir": str(tmp_path / name), "words": words, "always_opens": name == "always"}
        return run_on_ranks(2, f"{__name__}:count_engine_calls", **case)[0]

    always = calls("always")
    num_finished = sum(line["rollout/decode_steps"] == 0 for line in lines(tmp_path / "always"))
    assert num_finished > 0
    assert calls("skipping") == [count - num_finished for count in always]
    assert_same_run(tmp_path / "always", tmp_path / "skipping", "model")


REPLACING = {
    "dynamic_sampling": [*GRPO, "ppo.drop_equal_groups=2"],
    "discard_in_group": [*GRPO, "reward.rules=[{pattern: '^[a-f]', action: discard}]"],
    "discard_prompt": ["reward.rules=[{pattern: '^[a-f]', action: discard}]"],
}


@pytest.mark.slow
@pytest.mark.parametrize("name", REPLACING)
@pytest.mark.exhaustive_cases("discard_*")
def test_replaced_responses_resume_bitwise(name, ppo, tmp_path):
    rare = function(tmp_path / "rare.py", "float('k' in response[:6])")
    words = [*VARIED, *REPLACING[name], f"reward.sources=[{rare}]", "generation.stop=[a]", "ppo.lag=2"]
    ppo.run(tmp_path / "whole", *words)
    found = lines(tmp_path / "whole")
    assert any(value for line in found for name, value in line.items() if name.endswith(("equal_groups", "_redrawn")))
    assert 0 < max(line["rollout/max_lag"] for line in found) <= 2
    ppo.run(tmp_path / "cut", *words, phase="score", iteration=2)
    assert in_flight(tmp_path / "cut")
    ppo.run(tmp_path / "cut", *words)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")


@pytest.mark.exhaustive
def test_dynamic_sampling_takes_the_prompts_in_order(ppo, tmp_path):
    """The reward is equal within the groups of some prompts, so the same ones are replaced with any lag."""
    (tmp_path / "reward.py").write_text(
        "def score(prompts, responses):\n"
        "    return [float(i % 2 and int(prompt.split()[1]) % 3 == 0) for i, prompt in enumerate(prompts)]\n"
    )
    data = write_rows(tmp_path / "data.jsonl", [{"prompt": f"Task {n}"} for n in range(60)])
    source = f"reward.sources=[{{type: function, path: {tmp_path}/reward.py, function: score}}]"
    words = [*VARIED, *GRPO, f"data.path={data}", source, "ppo.drop_equal_groups=3", "generation.stop=[a]"]
    for lag in (0, 1):
        ppo.run(tmp_path / str(lag), *words, f"ppo.lag={lag}", "ppo.num_iterations=3")
    assert trained(tmp_path / "1", "prompt") == trained(tmp_path / "0", "prompt")
    assert lines(tmp_path / "1")[-1]["epoch"] == lines(tmp_path / "0")[-1]["epoch"] > 6 / 60


# --- with tools


@pytest.fixture(scope="module")
def tools(root):
    write_tools(root)
    write_calling_policy(root / "caller")
    write_rows(root / "tasks.jsonl", [{"prompt": f"Task {n}.", "start": n % 3} for n in range(10)])
    return [
        *COMMON,
        *GRPO,
        f"model.path={root}/caller",
        f"data.path={root}/tasks.jsonl",
        f"environment.path={root}/tools.py",
        "environment.factory=Counter",
        "environment.max_turns=8",
        "environment.max_concurrent=6",
        "generation.max_new_tokens=400",
        "generation.batch_size=4",
        "ppo.rollout_batch_size=8",
        "train.micro_batch_size=2",
    ]


@pytest.mark.slow
@pytest.mark.exhaustive
def test_episodes_prefill_each_token_once(ppo, tools, tmp_path):
    ppo.run(tmp_path / "run", *tools, "ppo.num_iterations=1", "ppo.rollout_batch_size=16")
    (line,) = lines(tmp_path / "run")
    assert line["tools/max_turns_rate"] > 0, "some have eight turns"
    assert line["rollout/prefilled_again_tokens"] == 0
    prompt_length = 50  # at most
    assert 0 < line["rollout/prefilled_tokens"] / 16 - line["tools/result_tokens"] < prompt_length


@pytest.mark.slow
def test_episodes_in_flight_rebuild_their_environments_on_resume(ppo, tools, tmp_path):
    words = [*tools, "environment.max_turns=4", "ppo.lag=2", "ppo.num_iterations=3"]
    ppo.run(tmp_path / "whole", *words)
    ppo.run(tmp_path / "cut", *words, phase="update", iteration=1, how="kill")
    assert any(row.get("turns") for row in in_flight(tmp_path / "cut"))
    ppo.run(tmp_path / "cut", *words)
    assert_same_run(tmp_path / "whole", tmp_path / "cut", "model")


@pytest.mark.slow
def test_an_episode_whose_environment_has_changed_starts_again(ppo, tools, tmp_path):
    words = [*tools, "environment.factory=Unseeded", "ppo.lag=2", "ppo.num_iterations=3"]
    ppo.run(tmp_path / "run", *words, phase="update", iteration=1, how="kill")
    unfinished = [divmod(row["number"], 8) for row in in_flight(tmp_path / "run") if row.get("contexts")]
    assert unfinished
    ppo.run(tmp_path / "run", *words)
    lags = trained(tmp_path / "run", "lag")
    assert all(lags[iteration][index][0] < iteration for iteration, index in unfinished), "no token is from the start"


@pytest.mark.slow
@pytest.mark.exhaustive
def test_each_prompt_is_trained_once_across_a_kill_with_vllm_and_other_ranks(ppo, tools, python, tmp_path):
    words = [*tools, "environment.max_turns=3", "ppo.num_iterations=4"]
    vllm = ["generation.engine=vllm", f"generation.vllm.python={python}", "ppo.lag=2"]
    ppo.run(tmp_path / "plain", *words, "environment.max_turns=1")
    ppo.run(tmp_path / "run", *words, *vllm, phase="update", iteration=2, how="kill")
    assert in_flight(tmp_path / "run")
    ppo.run(tmp_path / "run", *words, *vllm, ranks=2)
    assert trained(tmp_path / "run", "prompt") == trained(tmp_path / "plain", "prompt")
    found = lines(tmp_path / "run")
    assert [line["rollout/weight_loads"] for line in found] == [1, 1, 1, 1]
    assert any(line["rollout/lag"] for line in found)
    assert max(line["rollout/logprob_gap"] for line in found if "rollout/logprob_gap" in line) < 1e-4


def run_with_sleeping_vllm(ranks, run_dir, words):
    """As on a GPU, where vLLM reads its weights whenever it wakes."""
    call = VllmProcess.call

    def sleeping(process, method, **arguments):
        call(process, method, **arguments | ({"enable_sleep_mode": True} if method == "start" else {}))

    with mock.patch.object(VllmProcess, "call", sleeping):
        rl_cases.run(ranks, "ppo", run_dir, words)


@pytest.mark.slow
@pytest.mark.exhaustive
def test_vllm_wakes_once_for_all_turns_discards_and_rounds(ppo, tools, run_on_ranks, tmp_path):
    words = [*tools, "environment.max_turns=2", "ppo.num_iterations=2", "ppo.lag=1", "ppo.drop_equal_groups=1"]
    words += ["reward.sources=[{type: environment}]"]
    # The order of the requests varies, and so do the responses. About 1 in 4 is empty, and 1 group in 4 is equal.
    words += ["ppo.rollout_batch_size=32", "generation.batch_size=16", "environment.max_concurrent=16"]
    words += ["ppo.samples_per_prompt=2", "reward.rules=[{min_tokens: 1, action: discard}]"]
    words += ["generation.engine=vllm", f"generation.vllm.python={write_python(tmp_path / 'python')}"]
    run_on_ranks(1, f"{__name__}:run_with_sleeping_vllm", run_dir=str(tmp_path / "run"), words=ppo.words(*words))
    found = lines(tmp_path / "run")
    assert any(line["rollout/equal_groups"] for line in found)
    assert any(line["rules/under_1_tokens_redrawn"] for line in found)
    assert [line["rollout/weight_loads"] for line in found] == [1, 1]


# --- options


def test_the_dry_run_counts_the_batches_in_flight(ppo, capsys):
    dry_run(compose_stage("ppo", ppo.words("ppo.lag=2")).config, 1)
    shown = " ".join(capsys.readouterr().out.split())
    assert "3 batches in flight" in shown
    assert "48 responses per rank" in shown


def test_lag_needs_refilling_and_reads_the_cap(ppo):
    assert compose_stage("ppo", ppo.words("ppo.lag=1")).config.ppo.weight_cap == 2
    assert compose_stage("ppo", ppo.words("ppo.lag=1", "ppo.importance_cap=5")).config.ppo.weight_cap == 5
    with pytest.raises(ConfigError) as caught:
        checked(compose_stage("ppo", ppo.words("ppo.lag=1", "generation.refill=false")))
    assert [problem.key for problem in caught.value.problems] == ["ppo.lag"]
