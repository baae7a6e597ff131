"""Follow a policy and a reward model through every stage. Without learning, each must stay what transformers loads."""

import io
import json
import shutil
from itertools import product
from unittest import mock

import pytest
import torch
from torch.testing import assert_close

from rlhf_cli.files import write_json
from rlhf_cli.reward import open_reward
from rlhf_cli.runtime.output.metrics import read_metrics
from rlhf_cli.runtime.process import RankProcess, StopListener
from rlhf_cli.stages import export, merge_lora
from rlhf_cli.store.manifest import read_manifest
from tests.support.family_runs import ZERO3, run_words
from tests.support.handoff_models import (
    ENDINGS,
    Variant,
    chat_scores,
    load_classifier,
    policy_logits,
    write_model,
    write_reward_model,
)
from tests.support.stage_cases import compose, write_rows

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

ROWS = [("speak", "we are all", "no"), ("hear me", "ay", "rather die"), ("tell", "crowns", "go"), ("why", "so", "all")]
EXCHANGES = [(prompt, response) for prompt, *responses in ROWS for response in responses]
FROZEN = "optim.lr=1e-30"  # the rate must be positive
SUPERVISED = f"{FROZEN} train.max_steps=1 train.global_batch_size=4 data.max_length=64"
SAMPLING = "data.max_prompt_length=16 generation.max_new_tokens=6"
PPO = f"{FROZEN} {SAMPLING} ppo.critic_lr=1e-30 ppo.rollout_batch_size=8 ppo.num_mini_batches=1 ppo.ppo_epochs=1"
OPTIONS = {
    "sft": f"{SUPERVISED} generation.num_prompts=0",
    "dpo": f"{SUPERVISED} generation.num_prompts=0",
    "kto": f"{SUPERVISED} generation.num_prompts=0",
    "rm": f"{SUPERVISED} rm.calibrate=false rm.head=random",
    "ppo": f"{PPO} ppo.num_iterations=1",
    "raft": f"{FROZEN} {SAMPLING} raft.num_iterations=1 raft.batch_size=8 raft.top_fraction=0.5",
    "distill": f"{FROZEN} {SAMPLING} distill.num_iterations=1 distill.batch_size=4",
    "evaluate": SAMPLING,
    "score": "",
}
IN_CI = [
    Variant("transformers", "newline", lora=True, is_padded=True),
    Variant("peft", "eos", is_tied=True, pad="<eos>"),
    Variant("rlhf", "mark", is_tied=True, is_padded=True),
]
OTHERS = [
    Variant(maker, ending, lora, number % 4 < 2, number % 3 > 0, "<pad>" if number % 5 else "<eos>")
    for number, (maker, ending, lora) in enumerate(
        product(["transformers", "peft", "openrlhf", "rlhf"], ENDINGS, [False, True])
    )
]


class Project:
    """Runs in one folder, on the data of ROWS."""

    def __init__(self, folder, run_on_ranks):
        self.folder = folder
        self.run_on_ranks = run_on_ranks
        write_rows(folder / "sft.jsonl", [{"prompt": prompt, "response": chosen} for prompt, chosen, _ in ROWS])
        write_rows(folder / "score.jsonl", [{"prompt": prompt, "response": response} for prompt, response in EXCHANGES])
        write_rows(folder / "pairs.jsonl", [dict(zip(("prompt", "chosen", "rejected"), r, strict=True)) for r in ROWS])

    def run(self, stage, *words, name=None, ranks=1, function="tests.support.family_runs:run_words"):
        data = self.folder / (f"{stage}.jsonl" if stage in ("sft", "score") else "pairs.jsonl")
        usual = [*OPTIONS[stage].split(), f"data.path={data}", *[f"data.eval_path={data}"] * (stage == "rm")]
        words = list({word.partition("=")[0]: word for word in (*usual, *words)}.values())
        run_dir = self.folder / (name or stage)
        self.run_on_ranks(ranks, function, stage=stage, run_dir=str(run_dir), words=words)
        return run_dir

    def convert(self, stage, name, *words):
        run_dir = self.folder / name
        run_dir.mkdir()
        process = RankProcess(0, 1, io.StringIO(), StopListener(run_dir, 0))
        (export if stage == "export" else merge_lora).run(compose(stage, words).config, run_dir, process)
        return run_dir


@pytest.fixture
def project(tmp_path, run_on_ranks):
    return Project(tmp_path, run_on_ranks)


def rows_in(run_dir, pattern):
    rows = [json.loads(line) for file in run_dir.glob(pattern) for line in file.read_text().splitlines()]
    assert rows
    return rows


def source_scores(path):
    prompts, responses = map(list, zip(*EXCHANGES, strict=True))
    return open_reward(path, device="cpu").score(prompts, responses)


def pair_loss(scores):
    return -torch.nn.functional.logsigmoid(torch.tensor(scores[::2]) - torch.tensor(scores[1::2])).mean().item()


def eval_losses(run_dir):
    return {line["step"]: line["eval_loss"] for line in read_metrics(run_dir) if "eval_loss" in line}


def follow_reward_model(project, variant, small):
    """Return the run that continued the reward model, and a function that scores as the original does."""
    original = project.folder / "published"
    if variant.maker == "rlhf":
        original = project.run("rm", f"model.path={small}", name="first_rm") / "model"
        model = load_classifier(original)
    else:
        model = write_reward_model(original, variant)

    def reference(exchanges):
        return pytest.approx(chat_scores(model, original, exchanges, variant.maker == "openrlhf"), abs=1e-4)

    expected = reference(EXCHANGES)
    scored = project.run("score", f"reward.sources=[{{path: {original}}}]")
    assert [row["score"] for row in rows_in(scored, "scores.jsonl")] == expected
    rm = project.run("rm", f"model.path={original}", *["lora=r16"] * variant.lora)
    assert eval_losses(rm)[0] == pytest.approx(pair_loss(expected.expected), abs=1e-4)
    results = [rm, project.run("rm", f"model.path={rm}", name="rm_again")]
    if variant.lora:
        results.append(project.convert("merge-lora", "rm_merged", f"merge.adapter={rm}"))
    if variant.maker == "peft":
        results.append(project.convert("merge-lora", "published_merged", f"merge.adapter={original}"))
    for run_dir in results:
        without_run = shutil.copytree(run_dir / "model", project.folder / f"{run_dir.name}_copy")
        assert source_scores(run_dir) == expected, run_dir.name
        assert source_scores(without_run) == expected, run_dir.name
        if not (variant.maker == "openrlhf" and variant.lora and run_dir == rm):  # transformers cannot load that base
            assert chat_scores(load_classifier(without_run), without_run, EXCHANGES) == expected, run_dir.name
    return rm, reference


@pytest.mark.parametrize(
    "variant", [*IN_CI, *(pytest.param(v, marks=pytest.mark.exhaustive) for v in OTHERS if v not in IN_CI)], ids=str
)
def test_a_model_means_the_same_after_every_handoff(variant, project):
    small = write_model(project.folder / "small", variant)
    policy = write_model(project.folder / "policy", variant, 16 * variant.is_padded)
    logits = policy_logits(policy)
    rm, reference = follow_reward_model(project, variant, small)
    rewards = f"reward.sources=[{{path: {rm}}}]"
    stages = {
        "sft": [],
        "dpo": [],
        "kto": [],
        "distill": [f"distill.teacher={small}"],
        "ppo": [rewards, "ppo.critic=reward", f"ppo.ref={small}"],
        "raft": [rewards, f"raft.ref={small}"],
    }
    for stage, words in stages.items():
        policy = project.run(stage, f"model.path={policy}", *words, *["lora=r16"] * variant.lora)
        assert_close(policy_logits(policy / "model"), logits, msg=stage)
    exported = project.convert("export", "export", f"model.path={policy}", "export.format=hf")
    assert_close(policy_logits(exported / "model"), logits)
    for stage in ("ppo", "raft"):
        rows = rows_in(project.folder / stage, "rollouts/*.jsonl")
        assert [row["reward"] for row in rows] == reference([(row["prompt"], row["response"]) for row in rows]), stage


@pytest.mark.distributed
@pytest.mark.parametrize("lora", [True, pytest.param(False, marks=pytest.mark.exhaustive)])
def test_smaller_models_resume_under_zero3_and_the_critic_keeps_its_shift(lora, project):
    variant = Variant("transformers", "newline")
    small = write_model(project.folder / "small", variant)
    policy = write_model(project.folder / "policy", variant, 32)
    rm = project.folder / "published"
    write_reward_model(rm, variant)
    words = [f"model.path={policy}", f"reward.sources=[{{path: {rm}}}]", "ppo.critic=reward", f"ppo.ref={small}"]
    words += ["ppo.num_iterations=2", "train.save_every=1", *ZERO3, *["lora=r16"] * lora]
    run_dir = project.run("ppo", *words, ranks=2)
    rollouts = rows_in(run_dir, "rollouts/*2.jsonl")
    first, last = sorted(run_dir.glob("checkpoints/step_*"))
    for folder in (last, run_dir / "model", run_dir / "critic"):
        shutil.rmtree(folder)
    write_json(run_dir / "manifest.json", read_manifest(run_dir) | {"status": "interrupted"})
    project.run("ppo", *words, ranks=2)
    assert first.name in (project.folder / "ppo.log").read_text()
    assert rows_in(run_dir, "rollouts/*2.jsonl") == rollouts

    _, shift = json.loads((first / "loop_state.json").read_text())["loop"]["value_scale"]
    assert abs(shift) > 0.01
    critics = [run_dir / "critic"]
    if lora:
        critics.append(project.convert("merge-lora", "merged", f"merge.adapter={run_dir}/critic"))
    for critic in critics:
        assert source_scores(critic) == pytest.approx([shift] * len(EXCHANGES))  # its head is still zero


def test_evaluate_measures_the_kl_from_a_model_with_fewer_rows(project):
    variant = Variant("rlhf", "eos")
    small = write_model(project.folder / "small", variant)
    padded = write_model(project.folder / "padded", variant, 32)
    run_dir = project.run("evaluate", f"evaluate.policies=[{small}, {padded}]")
    assert 0 < abs(json.loads((run_dir / "evaluation.json").read_text())["policies"][str(padded)]["kl"]) < 20


def run_as_earlier_release(ranks, **arguments):
    with mock.patch("rlhf_cli.runtime.manifest.__version__", "0.6.0"):
        run_words(ranks, **arguments)


def test_a_run_of_an_earlier_release_keeps_eos_and_a_new_one_does_not_take_its_cache(project):
    original = project.folder / "published"
    model = write_reward_model(original, Variant("transformers", "newline"))
    old = project.run("rm", f"model.path={original}", name="old", function=f"{__name__}:run_as_earlier_release")
    new = project.run("rm", f"model.path={original}", "rm.augment=1")
    for run_dir in (old, new):
        expected = chat_scores(model, original, EXCHANGES, as_openrlhf=run_dir == old)
        assert eval_losses(run_dir)[0] == pytest.approx(pair_loss(expected), abs=1e-4)
        assert source_scores(run_dir) == pytest.approx(expected, abs=1e-4)
