"""Follow a policy and a reward model through every stage. Without learning, each must stay what transformers loads."""

import json
import shutil
from itertools import product

import pytest
from torch.testing import assert_close

from rlhf_cli.common.files import write_json
from rlhf_cli.store.manifest import read_manifest
from tests.support.family_runs import ZERO3
from tests.support.handoff_models import (
    ENDINGS,
    Variant,
    chat_scores,
    load_classifier,
    policy_logits,
    write_model,
    write_reward_model,
)
from tests.support.handoff_runs import (
    EXCHANGES,
    Project,
    eval_losses,
    initial_scores,
    notices_of,
    pair_loss,
    rows_in,
    source_scores,
)

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::UserWarning")]

IN_CI = [Variant("transformers", "newline", lora=True, is_padded=True)]
TIED = [Variant("peft", "eos", is_tied=True, pad="<eos>"), Variant("rlhf", "mark", is_tied=True, is_padded=True)]
OTHERS = TIED + [
    Variant(maker, ending, lora, number % 4 < 2, number % 3 > 0, "<pad>" if number % 5 else "<eos>")
    for number, (maker, ending, lora) in enumerate(
        product(["transformers", "peft", "openrlhf", "rlhf"], ENDINGS, [False, True])
    )
]


@pytest.fixture
def project(tmp_path, run_on_ranks):
    return Project(tmp_path, run_on_ranks)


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
    assert initial_scores(rm) == expected
    assert not notices_of(rm, "changed_head")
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
        # transformers would take these for special tokens.
        rows = [row for row in rows if not any(mark in row["response"] for mark in ("<pad>", "<|turn|>"))]
        assert rows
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
