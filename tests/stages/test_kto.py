"""`rlhf kto`, and the losses of `rlhf dpo` without a reference: worked numbers, and runs against plain transformers."""

from __future__ import annotations

import json
import math
from copy import deepcopy
from importlib import import_module

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli import api
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.batches import BatchSchedule
from rlhf_cli.errors import ConfigError
from rlhf_cli.ops.ranking import area_under_curve
from rlhf_cli.options.automatic.facts import LABEL_TOTALS
from rlhf_cli.options.schema import STAGES
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.stages.kto import _reward_metrics, kto_losses
from rlhf_cli.store.manifest import read_manifest
from tests.support.automatic import resolved
from tests.support.families import write_family
from tests.support.family_runs import ZERO3
from tests.support.preference_losses import preference_loss
from tests.support.report_cases import texts
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import comparison_rows

PROMPTS = ("Speak.", "hear me, Citizen", "Tell it", "Before we proceed any further?", "All", "You are resolved", "ay")
RESPONSES = ("We are all resolved.", "No.", "ay", "rather die", "12 crowns", "to famish, proceed", "stop!")
RATE = 0.01
COMMON = (
    *(f"optim.lr={RATE}", "optim.schedule=constant", "optim.warmup_ratio=0", "optim.max_grad_norm=0", "optim.eps=1e-4"),
    *("optim.betas=[0.9,0.999]", "train.micro_batch_size=1", "generation.num_prompts=0"),
    *("logging.tensorboard=false", "logging.progress=none"),
)
# Five rows give steps of two, two and one, some with only one label.
LABELED = [{"prompt": PROMPTS[i], "completion": RESPONSES[i], "label": i != 1} for i in range(5)]
PAIRS = [{"prompt": prompt, "chosen": RESPONSES[i], "rejected": RESPONSES[i - 1]} for i, prompt in enumerate(PROMPTS)]
KTO = ("kto.beta=0.3", "kto.desirable_weight=1.5", "kto.undesirable_weight=0.5")


def sigmoid(x):
    return 1 / (1 + math.exp(-x))


def test_the_kto_loss_by_hand():
    rewards = torch.tensor([0.5, 0.5, -1.0])
    losses = kto_losses(rewards, torch.tensor([True, False, False]), 0.2, 2.0, 3.0)
    assert losses.tolist() == pytest.approx([2 * (1 - sigmoid(0.3)), 3 * (1 - sigmoid(-0.3)), 3 * (1 - sigmoid(1.2))])


def test_the_simpo_and_orpo_losses_by_hand():
    """A ranking of three, whose responses have the mean token probabilities 0.5, 0.25 and 0.2."""
    logprobs = torch.tensor([0.5, 0.25, 0.2]).log()
    ranks = torch.tensor([0.0, 1.0, 2.0])
    one = torch.zeros(3)
    simpo = [-math.log(sigmoid(2 * math.log(ratio) - 0.5)) for ratio in (2, 2.5, 1.25)]
    found, _ = preference_loss(2 * logprobs, ranks, one, 2.0, "simpo", simpo_gamma=0.5)
    assert found.item() == pytest.approx(sum(simpo) / 3, rel=1e-5)
    # The odds are 1, 1/3 and 1/4, and the sigmoid of log x is x / (1 + x).
    orpo = math.log(2) - 0.1 * math.log(3 / 4 * 4 / 5 * 4 / 7) / 3
    assert preference_loss(0.1 * logprobs, ranks, one, 0.1, "orpo")[0].item() == pytest.approx(orpo, rel=1e-5)


def test_orpo_is_finite_for_a_certain_response():
    rewards = torch.zeros(2, requires_grad=True)
    loss, _ = preference_loss(rewards, torch.tensor([0.0, 1.0]), torch.zeros(2), 0.1, "orpo")
    loss.backward()
    assert loss.item() == pytest.approx(0.1 * math.log(2))
    assert rewards.grad.isfinite().all()


def test_the_area_under_the_curve_by_hand():
    """The positives beat 1/4 and all of the negatives, which beat 1/4 and 1/2 of the positives."""
    found = area_under_curve(np.array([1.0, 3.0]), np.array([1.0, 2.0]))
    assert found[:2] == pytest.approx((0.625, math.hypot(0.375, 0.125) / math.sqrt(2)))


def test_the_area_has_no_error_if_a_label_has_only_one_prompt():
    found = area_under_curve(np.array([1.0, 3.0]), np.array([1.0, 2.0]), np.array([0, 1, 2, 2]))
    assert found[:2] == (0.625, None)


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.exhaustive_cases("True")
def test_the_error_of_the_area_is_its_deviation_over_new_prompts(is_shared):
    """Each prompt has four pairs. Its effect moves the two sides together, or apart."""
    random = np.random.default_rng(0)
    prompts = np.repeat(np.arange(40), 4)
    rows = comparison_rows([[[prompt, 1], [prompt, 2]] for prompt in prompts])
    is_desirable = np.tile([True, False], len(prompts))
    found = []
    for _ in range(200):
        effects = random.normal(size=40).repeat(8) * np.where(is_desirable | is_shared, 1, -1)
        rewards = effects + 0.5 * is_desirable + random.normal(scale=0.5, size=len(effects))
        metrics = _reward_metrics(rows, rewards, is_desirable, prompts)
        found.append((metrics["rewards/auc"], metrics["rewards/auc_stderr"]))
    areas, errors = np.array(found).T
    assert errors.mean() == pytest.approx(areas.std(), rel=0.15)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    return write_family(tmp_path_factory.mktemp("kto") / "model", "llama")


def options(model, folder, rows, *more):
    data = write_rows(folder / "data.jsonl", rows)
    return [*COMMON, f"model.path={model}", f"data.path={data}", f"data.cache_dir={folder / 'cache'}", *more]


@pytest.fixture
def run(run_on_ranks, model, tmp_path):
    def start(stage, rows, *more, ranks=1):
        arguments = {"run_dir": str(tmp_path / "run"), "overrides": options(model, tmp_path, rows, *more)}
        run_on_ranks(ranks, f"tests.support.stage_cases:run_{stage}", **arguments)
        return list(read_metrics(tmp_path / "run"))

    return start


class Plain:
    """A policy and its reference in transformers, trained with torch's Adam."""

    def __init__(self, path):
        self.tokenizer = AutoTokenizer.from_pretrained(path)
        self.policy = AutoModelForCausalLM.from_pretrained(path)
        self.reference = deepcopy(self.policy)
        self.optimizer = torch.optim.Adam(self.policy.parameters(), RATE, eps=1e-4)

    def logprobs(self, model, prompt, response):
        end = self.tokenizer.eos_token
        start, tokens = (self.tokenizer(text).input_ids for text in (f"u:{prompt}{end}a:", f"{response}{end}"))
        logits = model(torch.tensor([start + tokens])).logits[0, len(start) - 1 : -1]
        return -F.cross_entropy(logits, torch.tensor(tokens), reduction="none")

    def log_ratio(self, prompt, response):
        return (self.logprobs(self.policy, prompt, response) - self.logprobs(self.reference, prompt, response)).sum()

    def step(self, loss):
        self.optimizer.zero_grad()
        loss.backward()
        norm = torch.cat([parameter.grad.flatten() for parameter in self.policy.parameters()]).norm()
        self.optimizer.step()
        return {"loss": loss.item(), "grad_norm": norm.item()}

    def kto(self, rows):
        """The loss and the metrics of a batch under the options KTO."""
        prompts = [row["prompt"] for row in rows]
        labeled = [
            [(row["completion"], row["label"])] if "label" in row else [(row["chosen"], True), (row["rejected"], False)]
            for row in rows
        ]
        mismatched = [self.log_ratio(p, text).item() for i, p in enumerate(prompts) for text, _ in labeled[i - 1]]
        kl = max(0, np.mean(mismatched)) if len(rows) > 1 else 0
        ratios = [(self.log_ratio(p, text), good) for i, p in enumerate(prompts) for text, good in labeled[i]]
        losses = [
            1.5 * (1 - F.sigmoid(0.3 * (r - kl))) if good else 0.5 * (1 - F.sigmoid(0.3 * (kl - r)))
            for r, good in ratios
        ]
        metrics = {"kl": kl}
        for side, label in (("chosen", True), ("rejected", False)):
            if rewards := [0.3 * ratio.item() for ratio, good in ratios if good == label]:
                metrics[f"rewards/{side}"] = np.mean(rewards)
        return torch.stack(losses).mean(), metrics


def assert_kto_steps(lines, plain, rows, batch_size):
    schedule = BatchSchedule(np.ones(len(rows), np.int64), batch_size, 0)
    for step, line in enumerate(lines):
        loss, expected = plain.kto([rows[row] for row in schedule.rows(step)])
        expected |= plain.step(loss)
        names = {"loss", "grad_norm", "kl", "rewards/chosen", "rewards/rejected"} & line.keys()
        assert {name: line[name] for name in names} == pytest.approx(expected, rel=1e-3, abs=1e-4), step
    assert any(line["kl"] > 0.1 for line in lines), "the baseline was never used"


def test_kto_equals_plain_transformers_also_in_steps_of_one_label_or_one_row(run, model):
    lines = run("kto", LABELED, *KTO, "train.global_batch_size=2", "train.max_steps=6")
    assert_kto_steps(lines, Plain(model), LABELED, 2)
    assert any("rewards/rejected" not in line for line in lines)


@pytest.mark.distributed
@pytest.mark.parametrize("layout", [ZERO3, ("train.sequence_parallel=2",)], ids=["zero3", "sequence_parallel"])
@pytest.mark.exhaustive_cases("sequence_parallel")
def test_kto_on_pairs_and_two_ranks_equals_plain_transformers(run, model, tmp_path, layout):
    settings = ("train.global_batch_size=3", "train.max_steps=3", "data.validation_split_percentage=25")
    lines = run("kto", PAIRS, *KTO, *settings, *layout, ranks=2)
    plain = Plain(model)
    assert_kto_steps(lines, plain, PAIRS[:5], 3)
    loss, metrics = plain.kto(PAIRS[5:])
    ratios = [[plain.log_ratio(row["prompt"], row[side]) for side in ("chosen", "rejected")] for row in PAIRS[5:]]
    metrics |= {"loss": loss.item(), "rewards/accuracies": np.mean([good > bad for good, bad in ratios])}
    assert {name: lines[-1][f"eval_{name}"] for name in metrics} == pytest.approx(metrics, rel=1e-3, abs=1e-4)
    worst = json.loads((tmp_path / "run/samples/worst_00000003.jsonl").read_text().splitlines()[0])
    assert worst["response"].startswith(PAIRS[worst["line"] - 1]["chosen" if worst["label"] else "rejected"])


def test_the_cached_reference_is_not_used_for_other_steps(run, model, tmp_path):
    run("kto", LABELED, *KTO, "train.global_batch_size=2", "train.max_steps=2")
    (tmp_path / "run").rename(tmp_path / "first")
    lines = run("kto", LABELED, *KTO, "train.global_batch_size=4", "train.max_steps=3")
    assert_kto_steps(lines, Plain(model), LABELED, 4)


def test_report_and_card_show_a_kto_run(run, tmp_path):
    rows = [{"prompt": p, "completion": "ay" * n, "label": True} for n, p in enumerate(PROMPTS[:4], start=1)]
    rows += [{"prompt": f"{p}?", "completion": "No." * n, "label": False} for n, p in enumerate(PROMPTS[:4], start=1)]
    last = run("kto", rows, "train.global_batch_size=4", "train.max_steps=3", "data.validation_split_percentage=50")[-1]
    assert last["eval_rewards/auc"] == 1
    assert "eval_rewards/accuracies" not in last  # no prompt has both labels
    page = api.report([tmp_path / "run"], tmp_path / "page.html").read_text()
    assert "AUC" in texts(page, "th")
    assert "KTO: margin" in page
    card = (tmp_path / "run/model/README.md").read_text()
    assert "| 1 | KTO |" in card
    assert "kto.desirable_weight=1.0" in card


@pytest.mark.distributed
@pytest.mark.parametrize(("loss", "name"), [("simpo", "SimPO"), ("orpo", "ORPO")])
def test_the_losses_without_a_reference_equal_plain_transformers_on_split_rows(run, model, tmp_path, loss, name):
    settings = ("train.global_batch_size=5", "train.max_steps=2", "data.validation_split_percentage=25")
    before, *lines = run("dpo", PAIRS, f"dpo.loss={loss}", *settings, "train.sequence_parallel=2", ranks=2)
    plain = Plain(model)

    def loss_of(row):
        good, bad = (plain.logprobs(plain.policy, row["prompt"], row[side]).mean() for side in ("chosen", "rejected"))
        if loss == "simpo":
            return -F.logsigmoid(2 * (good - bad) - 0.5)
        return -good - 0.1 * F.logsigmoid(good.exp().logit() - bad.exp().logit())

    assert before["eval_loss"] == pytest.approx(sum(map(loss_of, PAIRS[5:])).item() / 2, rel=1e-4)
    for line in lines:
        expected = plain.step(sum(map(loss_of, PAIRS[:5])) / 5)
        assert {key: line[key] for key in expected} == pytest.approx(expected, rel=1e-3)
    assert not list((tmp_path / "cache").glob("*/reference"))
    assert f"| 1 | {name} |" in (tmp_path / "run/model/README.md").read_text()
    assert read_manifest(tmp_path / "run")["derived"]["dpo.beta"] == {"simpo": 2, "orpo": 0.1}[loss]


@pytest.mark.parametrize(
    ("words", "totals", "weights"),
    [
        ([], [2, 7], (3.5, 1)),
        ([], [6, 2], (1, 3)),
        (["kto.undesirable_weight=2"], [2, 7], (1, 2)),
        (KTO, [4, 0], (1.5, 0.5)),
    ],
)
def test_the_labels_are_balanced_unless_a_weight_is_set(words, totals, weights):
    kto = resolved(api.compose("kto", list(words)), {LABEL_TOTALS: totals}).config.kto
    assert (kto.desirable_weight, kto.undesirable_weight) == weights


def test_a_single_label_is_rejected_in_the_dry_run(model, tmp_path):
    config = api.compose("kto", options(model, tmp_path, LABELED[2:]))
    with pytest.raises(ConfigError, match=r"data\.path.*kto\.undesirable_weight=1"):
        import_module(STAGES["kto"].module).dry_run(config, 1)


def test_dry_runs_show_the_labels_and_plan_a_reference_only_where_one_is_loaded(model, tmp_path, capsys):
    def shown(stage, rows, *more):
        stage_module = import_module(STAGES[stage].module)
        stage_module.dry_run(api.compose(stage, options(model, tmp_path, rows, "optim.lr=auto", *more)), 1)
        return "".join(capsys.readouterr())

    kto = shown("kto", LABELED[1:])
    assert "kto.undesirable_weight=3" in kto
    assert "│ undesirable" in kto
    assert "reference pass" in kto
    assert "dpo.sft_coef=1" in shown("dpo", PAIRS)
    for loss in ("simpo", "orpo"):
        printed = shown("dpo", PAIRS, f"dpo.loss={loss}")
        assert "reference pass" not in printed
        assert "dpo.sft_coef=0" in printed.split()


@pytest.mark.parametrize(
    ("stage", "arguments", "key"),
    [
        ("kto", "train.global_batch_size=1", "train.global_batch_size"),
        ("dpo", "dpo.loss=orpo dpo.sft_coef=1", "dpo.sft_coef"),
        ("dpo", "dpo.loss=orpo dpo.label_smoothing=0.1", "dpo.label_smoothing"),
        ("dpo", "dpo.simpo_gamma=1", "dpo.simpo_gamma"),
    ],
)
def test_options_that_cannot_work_are_rejected(stage, arguments, key):
    assert key in [problem.key for problem in compose_stage(stage, arguments.split()).unmet]
