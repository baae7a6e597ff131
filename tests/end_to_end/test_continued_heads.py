"""`rlhf rm` starts from the scores that a stored head has in transformers, or tells the user that it does not."""

import json
import shutil

import pytest
import torch
from safetensors.torch import save_file

from rlhf_cli.reward import open_reward
from rlhf_cli.store.manifest import read_manifest
from tests.support.handoff_models import (
    Variant,
    chat_scores,
    edit_config,
    load_classifier,
    make_tokenizer,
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
    source_scores,
)
from tests.support.stage_cases import write_rows

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")

LIKE_QWEN = Variant("transformers", "newline")
PADS_WITH_EOS = Variant("transformers", "eos", pad="<eos>")


@pytest.fixture
def project(tmp_path, run_on_ranks):
    return Project(tmp_path, run_on_ranks)


def assert_keeps(rm, scores):
    assert eval_losses(rm)[0] == pytest.approx(pair_loss(scores), abs=1e-4)
    assert initial_scores(rm) == pytest.approx(scores, abs=1e-4)
    assert source_scores(rm) == pytest.approx(scores, abs=1e-4)
    assert not notices_of(rm, "changed_head")


def test_an_adapter_on_a_base_without_a_pad_id_skips_its_tokenizers(project):
    path = project.folder / "published"
    scores = chat_scores(write_reward_model(path, PADS_WITH_EOS._replace(maker="peft")), path, EXCHANGES)
    edit_config(project.folder / "rm_base", pad_token_id=None)
    assert source_scores(path) == pytest.approx(scores, abs=1e-4)
    full = project.run("rm", f"model.path={path}")
    merged = project.convert("merge-lora", "merged", f"merge.adapter={path}")
    assert_keeps(full, scores)
    assert_keeps(
        project.run(
            "rm",
            f"model.path={path}",
            "lora=r16",
            "lora.r=2",
            "lora.alpha=8",
            "lora.target_modules=[v_proj]",
            name="lora",
        ),
        scores,
    )
    for folder in (full / "model", merged / "model"):
        assert chat_scores(load_classifier(folder), folder, EXCHANGES) == pytest.approx(scores, abs=1e-4)


def test_a_classifier_without_a_chat_template_skips_its_pad_token(project):
    path = project.folder / "published"
    model = write_reward_model(path, PADS_WITH_EOS)
    (path / "chat_template.jinja").unlink()
    ids = make_tokenizer(PADS_WITH_EOS)("very bad", return_tensors="pt").input_ids
    expected = pytest.approx([model(ids).logits.item()], abs=1e-4)
    rm = project.run("rm", f"model.path={path}")
    for source in (path, rm):
        assert open_reward(source, device="cpu").score(None, ["very bad"]) == expected
    assert [load_classifier(rm / "model")(ids).logits.item()] == expected
    assert_keeps(rm, source_scores(path))


@pytest.mark.parametrize("form", ["full", "adapter", "adapter without a rule"])
def test_a_model_of_plain_text_keeps_its_scores_outside_its_run(form, project):
    base = write_model(project.folder / "base", PADS_WITH_EOS)
    (base / "chat_template.jinja").unlink()
    write_rows(project.folder / "pairs.jsonl", [{"chosen": f"good {x}", "rejected": f"bad {x}"} for x in "abcd"])
    rm = project.run("rm", f"model.path={base}", "optim.lr=1e-3", *["lora=r16"] * (form != "full"))
    copy = shutil.copytree(rm / "model", project.folder / "copy")
    if form == "adapter":
        assert json.loads((copy / "head_config.json").read_text())["score_token"] == "rlhf"
    else:
        (copy / "head_config.json").unlink(missing_ok=True)  # as before release 0.7.0
    copies = [copy]
    if form != "full":
        merged = project.convert("merge-lora", "merged", f"merge.adapter={copy}")
        copies.append(shutil.copytree(merged / "model", project.folder / "merged_copy"))
    expected = open_reward(rm, device="cpu").score(None, ["good a", "bad a"])
    for path in copies:
        scores = open_reward(path, device="cpu").score(None, ["good a", "bad a"])
        assert scores == pytest.approx(expected, abs=1e-4)


def test_its_own_template_in_a_file_keeps_the_token_and_another_one_warns(project):
    path = project.folder / "published"
    scores = chat_scores(write_reward_model(path, LIKE_QWEN), path, EXCHANGES)
    assert_keeps(project.run("rm", f"model.path={path}", f"data.template={path}/chat_template.jinja"), scores)
    other = project.run("rm", f"model.path={path}", "data.template=hh", name="other")
    assert "data.template: hh" in str(notices_of(other, "changed_head"))


def test_a_discarded_value_head_is_named(project):
    path = write_model(project.folder / "published", LIKE_QWEN)
    save_file({"v_head.summary.weight": torch.ones(1, 16)}, path / "value_head.safetensors")
    (warning,) = notices_of(project.run("rm", f"model.path={path}"), "changed_head")
    assert "v_head.summary" in warning


def test_a_bidirectional_model_is_rejected(project):
    path = project.folder / "published"
    write_reward_model(path, LIKE_QWEN)
    edit_config(path, is_causal=False)
    words = [f"model.path={path}", f"data.path={project.folder}/pairs.jsonl"]
    arguments = {"stage": "rm", "run_dir": str(project.folder / "rm"), "words": words, "refused": True}
    assert "has bidirectional" in str(project.run_on_ranks(1, "tests.support.family_runs:run_words", **arguments))


@pytest.mark.parametrize("lora", [False, True])
def test_a_head_keeps_its_scale_and_calibration_multiplies_its_bias(lora, project):
    path = project.folder / "published"
    scores = [3 * score + 2 for score in chat_scores(write_reward_model(path, LIKE_QWEN), path, EXCHANGES)]
    edit_config(path, score_scale=[3.0, 2.0])
    rm = project.run("rm", f"model.path={path}", "rm.calibrate=true", *["lora=r16"] * lora)
    factor = read_manifest(rm)["reward"]["head_factor"]
    assert factor != pytest.approx(1, abs=0.01)
    scaled = [factor * score for score in scores]
    assert_keeps(rm, scaled)
    result = project.convert("merge-lora", "merged", f"merge.adapter={rm}") if lora else rm
    assert source_scores(result) == pytest.approx(scaled, rel=1e-3)


def test_truncation_keeps_the_scored_ending(project):
    path = project.folder / "published"
    model = write_reward_model(path, LIKE_QWEN)
    rm = project.run("rm", f"model.path={path}", "data.max_length=18", "data.overlong=truncate")
    cut = [(prompt, response[: 10 - len(prompt)]) for prompt, response in EXCHANGES]  # the template takes 8 tokens
    assert eval_losses(rm)[0] == pytest.approx(pair_loss(chat_scores(model, path, cut)), abs=1e-4)
