"""A reward model is used in the format of its training, also if an earlier release has recorded another."""

import shutil
from unittest import mock

import pytest
import torch

from rlhf_cli import api
from rlhf_cli.data.rows import Message
from rlhf_cli.launch.job import request_problems
from rlhf_cli.reward import open_reward
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.runs.checkpoint_models import prepare_checkpoint
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.plan.rl.sources import find_critic
from rlhf_cli.training.run.data.inputs import pretrained_tokenizer_bundle
from tests.support.family_runs import run_words
from tests.support.handoff_models import Variant, chat_scores, load_classifier, make_tokenizer, write_model
from tests.support.handoff_runs import ROWS, Project
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

VARIANT = Variant("rlhf", "newline")
RENDERED = "<|turn|>u{}<eos>\n<|turn|>a{}"
DATA = {
    "text": [{"chosen": prompt + good, "rejected": prompt + bad} for prompt, good, bad in ROWS],
    "labels": [{"text": text, "label": label} for row in ROWS for label, text in enumerate(row[1:])],
    "rendered": [{"chosen": RENDERED.format(p, good), "rejected": RENDERED.format(p, bad)} for p, good, bad in ROWS],
    "prompts": [{"prompt": prompt, "chosen": good, "rejected": bad} for prompt, good, bad in ROWS],
}
QUESTION = ScoredText((Message("user", "why"),), "so")
PLAIN = ScoredText("why", "so")
AS_0_8 = f"{__name__}:run_without_a_format"


def run_without_a_format(ranks, **arguments):
    with (
        mock.patch("rlhf_cli.runs.manifest.__version__", "0.8.0"),
        mock.patch("rlhf_cli.training.run.data.inputs.TokenizerBundle.as_applied", lambda self, *_: self),
    ):
        run_words(ranks, **arguments)


@pytest.fixture
def project(tmp_path, run_on_ranks):
    write_model(tmp_path / "base", VARIANT)
    return Project(tmp_path, run_on_ranks)


def train(project, data, *words, is_earlier=False, name="rm"):
    write_rows(project.folder / "pairs.jsonl", DATA[data])
    function = {"function": AS_0_8} if is_earlier else {}
    return project.run("rm", f"model.path={project.folder}/base", *words, name=name, **function)


def inputs_of(path, texts, **options):
    (source,) = open_reward(path, device="cpu", **options).rewards.sources
    return make_tokenizer(VARIANT).batch_decode(source.reader.inputs(texts).token_ids)


@pytest.mark.parametrize("is_earlier", [False, True])
@pytest.mark.parametrize("data", DATA)
@pytest.mark.exhaustive_cases("text-False", "labels-True", "rendered-False", "prompts-True")
def test_every_prompt_gets_the_format_of_training(data, is_earlier, project):
    run_dir = train(project, data, is_earlier=is_earlier)
    options = {"type": "classifier", "label": "1"} if data == "labels" else {}
    is_text = data in ("text", "labels")
    chat = RENDERED.format("why", "so<eos>")
    assert inputs_of(run_dir, [QUESTION, PLAIN], **options) == ["whyso<eos>" if is_text else chat] * 2
    unchanged = [ScoredText(RENDERED.format("why", ""), "so"), ScoredText("", "so")]
    assert inputs_of(run_dir, unchanged, **options) == [chat, "so<eos>"]
    assert inputs_of(run_dir, [PLAIN], template="none", **options) == ["whyso<eos>"]
    rewards = open_reward(run_dir, device="cpu", **options).rewards
    assert ("template none, trained on plain text" in str(rewards.describe())) is is_text


@pytest.mark.parametrize("is_earlier", [False, True])
def test_only_an_earlier_text_model_has_a_chosen_template_and_passes_it_on(is_earlier, project):
    chosen = train(project, "text", "data.template=tokenizer", is_earlier=is_earlier)
    continued = train(project, "text", f"model.path={chosen}", is_earlier=is_earlier, name="continued")
    question = RENDERED.format("why", "so<eos>") if is_earlier else "whyso<eos>"
    for run_dir in (chosen, continued):
        assert inputs_of(run_dir, [QUESTION, PLAIN]) == [question, "whyso<eos>"]


def test_models_that_are_made_from_an_earlier_one_state_its_format(project):
    adapter = train(project, "text", "lora=r16", is_earlier=True)
    with mock.patch("rlhf_cli.training.merge.with_trained_format", lambda found, _: found):
        earlier = project.convert("merge-lora", "earlier", f"merge.adapter={adapter}")
    assert read_manifest(earlier)["template"] == "tokenizer"
    assert inputs_of(earlier, [QUESTION]) == ["whyso<eos>"]
    merged = project.convert("merge-lora", "merged", f"merge.adapter={adapter}")
    for run_dir in (merged, train(project, "text", f"model.path={earlier}", name="continued")):
        copy = shutil.copytree(run_dir / "model", project.folder / "copies" / run_dir.name)
        model = load_classifier(copy)
        expected = model(torch.tensor([make_tokenizer(VARIANT).encode("whyso<eos>")])).logits.item()
        assert chat_scores(model, copy, [("why", "so")]) == pytest.approx([expected])
        assert inputs_of(copy, [QUESTION]) == ["whyso<eos>"]


def test_a_copied_adapter_and_its_merge_keep_the_format(project):
    copy = shutil.copytree(train(project, "prompts", "lora=r16", "optim.lr=1e-3") / "model", project.folder / "copy")
    for path in (copy, project.convert("merge-lora", "merged", f"merge.adapter={copy}")):
        assert inputs_of(path, [PLAIN]) == [RENDERED.format("why", "so<eos>")]


def test_a_text_model_keeps_its_bases_template_for_conversations(project):
    run_dir = train(project, "text")
    chat = [RENDERED.format("why", "so<eos>")]
    assert inputs_of(run_dir, [QUESTION], template="tokenizer") == chat
    copy = shutil.copytree(run_dir / "model", project.folder / "copy")
    assert inputs_of(train(project, "prompts", f"model.path={run_dir}", name="chat"), [QUESTION]) == chat
    assert inputs_of(train(project, "text", f"model.path={copy}", name="text"), [QUESTION]) == ["whyso<eos>"]


def test_a_text_model_reads_tool_calls_as_text(project):
    call = Message("assistant", "", tool_calls=({"type": "function", "function": {"name": "f", "arguments": {}}},))
    episode = ScoredText(QUESTION.prompt, "so", steps=(call, Message("tool", "ok")))
    written = ScoredText("why", '<tool_call>\n{"name": "f", "arguments": {}}\n</tool_call>okso')
    found, expected = inputs_of(train(project, "text"), [episode, written])
    assert found == expected


def test_a_text_model_can_become_the_critic_of_a_chat_policy(project):
    run_dir = train(project, "text")
    words = [f"model.path={project.folder}/base", f"reward.sources=[{{path: {run_dir}}}]", "data.template=chatml"]
    for critic in ("auto", "reward"):
        config = api.compose(
            "ppo", [*words, f"ppo.critic={critic}", "data.max_prompt_length=8", "generation.max_new_tokens=8"]
        )
        bundle = pretrained_tokenizer_bundle(config.model, config.data, None)
        assert "ppo.critic" not in dict(request_problems(config))
        assert find_critic(config, bundle, config.model.path).path == str(run_dir / "model")


@pytest.mark.slow
@pytest.mark.exhaustive
def test_a_checkpoint_that_was_not_evaluated_keeps_the_format(project):
    step = train(project, "prompts", "train.max_steps=2", "train.save_every=1") / "checkpoints/step_00000001"
    prepare_checkpoint(str(step))
    copy = shutil.copytree(step / "model", project.folder / "copy")
    assert inputs_of(copy, [PLAIN]) == [RENDERED.format("why", "so<eos>")]
