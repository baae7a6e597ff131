"""`dpo.loss=FILE.py:FUNCTION`: against the built-in loss, against plain transformers, and what is rejected."""

import math
from copy import deepcopy

import pytest
import torch
from torch.nn import functional
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError, RunFailed
from rlhf_cli.options.schema import DpoMethodConfig
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages import dpo
from rlhf_cli.store.manifest import read_manifest
from tests.support.families import write_family
from tests.support.own_objectives import write_objectives
from tests.support.same_runs import assert_same
from tests.support.stage_cases import rankings, rm_words, words_from, write_rows

RUN = "tests.support.stage_cases:run_dpo"
HEADER = "import torch\nimport torch.nn.functional as F\n\n\n"
MARGIN = "(pairs.chosen_rewards - pairs.rejected_rewards)"
RESTATED = f"assert len(pairs.chosen_rewards)\n    return -F.logsigmoid({MARGIN})"


def write_loss(folder, body, arguments=""):
    path = folder / "my_loss.py"
    path.write_text(f"{HEADER}def loss(pairs{arguments}):\n    {body}\n")
    return f"{path}:loss"


def overrides(policy, data, **more):
    return words_from(policy, rm_words(data, **{"train__max_steps": 2, "data__limit": 24} | more))


@pytest.mark.parametrize("world_size", [1, pytest.param(2, marks=pytest.mark.distributed)])
@pytest.mark.parametrize("kind", ["pairs", "rankings"])
@pytest.mark.exhaustive_cases("pairs-2", "rankings-1", "rankings-2")
def test_a_restated_loss_gives_the_builtin_weights(train, policy, pairs, tmp_path, kind, world_size):
    """Both get the SFT loss of a short run. A step of three rankings leaves one of two ranks a micro-batch
    without rows."""
    data = pairs
    options = {"optim__lr": "auto"}
    if kind == "rankings":
        data = write_rows(tmp_path / "ranked.jsonl", rankings()[:12])
        options = {"train__global_batch_size": 3, "train__micro_batch_size": 1}
    builtin = train("builtin", overrides(policy, data, **options), world_size)
    restated = train("user", overrides(policy, data, **options, dpo__loss=write_loss(tmp_path, RESTATED)), world_size)
    assert_same(builtin, restated)
    assert read_manifest(restated)["derived"]["dpo.sft_coef"] == 1


OTHER = """chosen = pairs.chosen_logprobs / pairs.chosen_lengths
    rejected = (pairs.rejected_logprobs - pairs.ref_rejected_logprobs) / pairs.rejected_lengths
    drop = pairs.ref_chosen_logprobs - pairs.chosen_logprobs
    margin = pairs.chosen_rewards - 2 * pairs.rejected_rewards
    return (margin - 1).square() + weight * drop - pairs.beta * chosen + rejected.exp(), {"drop": drop}"""
ROWS = [
    {"prompt": "Speak.", "responses": ["We are all resolved.", "No.", "ay"], "scores": [2, 0, 1]},
    {"prompt": "hear me", "responses": ["rather die", "12 crowns"], "scores": [0, 1]},
    {"prompt": "Tell it", "responses": ["stop!", "to famish", "All"], "scores": [1, 1, 0]},
    {"prompt": "Before we", "responses": ["proceed any", "ay", "You are"], "scores": [0, 2, 1]},
    {"prompt": "All", "responses": ["No.", "hear me speak"], "scores": [1, 0]},
]


def plain_means(policy, reference, tokenizer, rows):
    """The loss OTHER with weight=0.5 and beta=0.3, and its metric, averaged over each row's pairs and over the rows."""

    def token_logprobs(model, prompt, response):
        end = tokenizer.eos_token
        start, tokens = (tokenizer(text).input_ids for text in (f"u:{prompt}{end}a:", f"{response}{end}"))
        logits = model(torch.tensor([start + tokens])).logits[0, len(start) - 1 : -1]
        return -functional.cross_entropy(logits, torch.tensor(tokens), reduction="none")

    def of_pair(prompt, better, worse):
        chosen = token_logprobs(policy, prompt, better)
        chosen_ratios = chosen - token_logprobs(reference, prompt, better)
        rejected_ratios = token_logprobs(policy, prompt, worse) - token_logprobs(reference, prompt, worse)
        margin = 0.3 * (chosen_ratios.sum() - 2 * rejected_ratios.sum())
        drop = -chosen_ratios.sum()
        return torch.stack([(margin - 1) ** 2 + 0.5 * drop - 0.3 * chosen.mean() + rejected_ratios.mean().exp(), drop])

    def of_row(row):
        scored = list(zip(row["responses"], row["scores"], strict=True))
        pairs = [(better, worse) for better, high in scored for worse, low in scored if high > low]
        return sum(of_pair(row["prompt"], *pair) for pair in pairs) / len(pairs)

    return sum(map(of_row, rows)) / len(rows)


@pytest.mark.distributed
def test_another_loss_with_options_and_metrics_equals_plain_transformers(train, tmp_path):
    model = write_family(tmp_path / "model", "llama")
    words = f"""model.path={model} data.path={write_rows(tmp_path / "rows.jsonl", ROWS)}
        data.validation_split_percentage=40 dpo.loss={write_loss(tmp_path, OTHER, ", weight")} dpo.beta=0.3
        dpo.sft_coef=0
        dpo.loss_kwargs.weight=0.5 optim.lr=0.003 optim.schedule=constant optim.warmup_ratio=0 optim.max_grad_norm=0
        optim.eps=1e-4 optim.betas=[0.9,0.999] train.global_batch_size=3 train.micro_batch_size=1 train.max_steps=3
        generation.num_prompts=0 logging.tensorboard=false logging.progress=none"""
    lines = list(read_metrics(train("run", words.split(), 2)))
    tokenizer = AutoTokenizer.from_pretrained(model)
    policy = AutoModelForCausalLM.from_pretrained(model)
    reference = deepcopy(policy)
    optimizer = torch.optim.Adam(policy.parameters(), 0.003, eps=1e-4)
    assert len(lines) == 3
    for line in lines:
        loss, drop = plain_means(policy, reference, tokenizer, ROWS[:3])
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        norm = torch.cat([parameter.grad.flatten() for parameter in policy.parameters()]).norm()
        expected = [loss.item(), drop.item(), norm.item()]
        assert [line["loss"], line["loss/drop"], line["grad_norm"]] == pytest.approx(expected, rel=1e-3, abs=1e-4)
    expected = plain_means(policy, reference, tokenizer, ROWS[3:]).tolist()
    assert [lines[-1]["eval_loss"], lines[-1]["eval_loss/drop"]] == pytest.approx(expected, rel=1e-3, abs=1e-4)


@pytest.mark.distributed
@pytest.mark.exhaustive
def test_a_micro_batch_without_a_graph_keeps_sharded_ranks_in_step(train, policy, tmp_path):
    """Both losses ignore the pair whose chosen response is the shorter one; the first returns a constant for it."""
    short, long = "the king", "the king sees the river"
    rows = [{"prompt": "the rose?", "chosen": a, "rejected": b} for a, b in ((short, long), (long, short))]
    data = write_rows(tmp_path / "two.jsonl", rows)
    options = {"deepspeed": "zero3", "train__global_batch_size": 2, "train__micro_batch_size": 1, "dpo__sft_coef": 0}
    keep = "keep = pairs.chosen_lengths > pairs.rejected_lengths\n    "
    masked = f"-F.logsigmoid({MARGIN}) * keep"
    runs = []
    for name, result in (("constant", f"{masked} if keep.any() else torch.zeros(len(keep))"), ("masked", masked)):
        loss = write_loss(tmp_path, f"{keep}return {result}")
        runs.append(
            train(name, overrides(policy, data, **options, dpo__loss=loss, data__validation_split_percentage=0), 2)
        )
    assert_same(*runs)
    assert next(iter(read_metrics(runs[0])))["loss"] == pytest.approx(0.6931 / 2, abs=1e-4)


def test_the_example_of_the_manual(tmp_path):
    """Two pairs with margins of 0.3 and 0.2. The first chosen response has lost 2 nats, which costs 0.1 * 5 * 2."""
    name = f"{write_objectives(tmp_path)}/dpop.py:dpo_positive"
    loss = dpo.PreferenceLoss.load(DpoMethodConfig(loss=name, loss_kwargs={"weight": 5}), print)
    logprobs = torch.tensor([-12.0, -20.0, -8.0, -15.0])
    reference = torch.tensor([-10.0, -15.0, -10.0, -15.0])
    responses = dpo.Responses(0.1 * (logprobs - reference), logprobs, reference, torch.full((4,), 5))
    mean, _, metrics = loss(responses, torch.tensor([0, 1, 0, 1]), torch.tensor([0, 0, 1, 1]), 0.1)
    assert mean.item() == pytest.approx((math.log(1 + math.exp(1 - 0.3)) + math.log(1 + math.exp(-0.2))) / 2)
    assert metrics["loss/shortfall"].item() == pytest.approx(2 / 2)


def test_the_dry_run_shows_the_trial_the_reference_and_an_added_sft_loss(policy, pairs, tmp_path, capsys):
    loss = write_loss(tmp_path, f"return -{MARGIN}, {{'gap': {MARGIN}}}")

    def shown(**options):
        dpo.dry_run(api.compose("dpo", overrides(policy, pairs, dpo__loss=loss, optim__lr="auto", **options)), 1)
        return capsys.readouterr().out

    by_default = shown()
    assert all(part in by_default for part in (f"dpo.loss: {loss}", "loss/gap", "reference pass", "dpo.sft_coef=0"))
    assert "sft_coef" not in shown(dpo__sft_coef=0)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (f"return {MARGIN}.mean()", "shape ()"),
        (f"return {MARGIN}.squeeze()", "shape ()"),  # with one pair
        (f"return {MARGIN}.detach()", "no gradient"),
        ("return pairs.chosen_logprobs.log()", "(nan)"),
        (f"return {MARGIN}.square().sqrt()", "gradient that is not finite"),  # only in the first step
        (f"return {MARGIN} - pairs.chosen_rewards.mean()", "divided"),
        (f"return {MARGIN}, {{'gap': 1.0}}", "metric gap"),
        (f"return {MARGIN}[:, None] @ torch.ones(1)", "my_loss.py:6"),  # only in evaluation, which is in fp64
        ("return pairs.margins", "margins"),
    ],
)
def test_a_faulty_loss_fails_the_trial(tmp_path, body, expected):
    with pytest.raises(ConfigError) as error:
        dpo.PreferenceLoss.load(DpoMethodConfig(loss=write_loss(tmp_path, body)), print)
    (problem,) = error.value.problems
    assert problem.key == "dpo.loss"
    assert expected in problem.message


def test_a_run_tries_the_loss_before_the_reference_is_computed(run_on_ranks, policy, pairs, tmp_path):
    loss = write_loss(tmp_path, RESTATED)
    words = overrides(policy, pairs, dpo__loss=loss, dpo__loss_kwargs__weight=1, data__cache_dir=tmp_path / "cache")
    (message,) = run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), overrides=words, refused=True)
    assert "dpo.loss" in message
    assert "'weight'" in message
    assert not list(tmp_path.glob("cache/*/reference"))


def test_a_loss_that_is_not_finite_on_held_out_rows_ends_the_run(run_on_ranks, policy, pairs, tmp_path):
    loss = write_loss(tmp_path, f"return -{MARGIN} / torch.is_grad_enabled()")
    case = {"run_dir": str(tmp_path / "run"), "overrides": overrides(policy, pairs, dpo__loss=loss), "refused": True}
    (message,) = run_on_ranks(1, RUN, **case)
    assert "dpo.loss" in message
    assert "evaluation" in message


def test_metrics_must_be_those_of_the_trial(tmp_path):
    body = f"return {MARGIN}, ({{'gap': {MARGIN}}} if pairs.chosen_lengths.max() > 1000 else {{}})"
    loss = dpo.PreferenceLoss.load(DpoMethodConfig(loss=write_loss(tmp_path, body)), print)
    responses = dpo.Responses(*torch.zeros(3, 2), lengths=torch.tensor([2000, 5]))
    with pytest.raises(RunFailed, match="gap"):
        loss(responses, torch.tensor([0.0, 1.0]), torch.zeros(2), 0.1)


@pytest.mark.parametrize(
    ("words", "key"),
    [
        ("dpo.loss_kwargs.weight=1", "dpo.loss_kwargs"),
        ("dpo.loss=LOSS dpo.label_smoothing=0.1", "dpo.label_smoothing"),
        ("dpo.loss=LOSS dpo.simpo_gamma=1", "dpo.simpo_gamma"),
        ("dpo.loss=my_loss.py", "dpo.loss"),
    ],
)
def test_options_that_the_loss_would_not_read_are_rejected(tmp_path, words, key):
    words = words.replace("LOSS", write_loss(tmp_path, RESTATED))
    composed = compose_stage("dpo", ["model.path=org/model", "data.path=rows.jsonl", *words.split()])
    assert [problem.key for problem in composed.problems + composed.unmet] == [key]
