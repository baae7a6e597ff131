"""Results keep the images of their prompts: from generate through score and annotate to the report."""

import base64
import io
import json
import shutil
import urllib.error
import urllib.request
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from rlhf_cli.commands.report import images as report_images
from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.responses import compare_responses
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.data.images import image_ref
from rlhf_cli.data.kept_images import keep_image, with_kept_images
from rlhf_cli.data.prepare.prompts import Prompt
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import Message, PlacedImage, prompt_value
from rlhf_cli.options.schema import AnnotationConfig, RewardConfig, SourceConfig
from rlhf_cli.reward import open_reward
from rlhf_cli.stages.annotate.study import Item
from rlhf_cli.stages.raft.store import ResponseStore
from rlhf_cli.stages.score.parts import survey_rows
from tests.support.http_server import Server, sent_reds, verdict
from tests.support.image_data import images_of
from tests.support.image_families import write_image, write_image_model
from tests.support.report_cases import make_run, parsed, texts
from tests.support.rl_cases import rows
from tests.support.stage_cases import run_stage, write_rows

REWARD = """
def f(prompts, responses, images):
    return [each[0].getpixel((0, 0))[0] + sum(map(ord, text)) % 97 / 100 for text, each in zip(responses, images)]
"""


def stage(ranks, name, run_dir, overrides):
    terminal = io.StringIO()
    run_stage(name, ranks, run_dir, overrides, terminal=terminal)
    return terminal.getvalue()


def asked(*images):
    return (Message("user", "What?", images=tuple(PlacedImage(0, image) for image in images)),)


def red_of(image):
    return Image.open(image.path).getpixel((0, 0))[0]


@pytest.fixture(scope="module")
def generated(tmp_path_factory, run_on_ranks):
    """Two responses to each of two images with one question. The second was in a cache that is gone afterwards."""
    folder = tmp_path_factory.mktemp("images")
    own = write_image(folder, 0)
    extracted = keep_image(write_image(folder, 3), folder / "cache")
    write_image_model(folder / "policy")
    (folder / "reward.py").write_text(REWARD)
    write_rows(folder / "prompts.jsonl", [{"prompt": "What?", "image": path} for path in ("0.png", extracted.path)])
    words = [f"model.path={folder / 'policy'}", f"data.path={folder / 'prompts.jsonl'}"]
    words += ["generate.samples_per_prompt=2", "generation.max_new_tokens=4", "generation.temperature=1"]
    run_on_ranks(1, f"{__name__}:stage", name="generate", run_dir=str(folder / "generate"), overrides=words)
    shutil.rmtree(folder / "cache")
    return folder, own, extracted


def function_source(folder):
    return f"reward.sources=[{{type: function, path: {folder / 'reward.py'}, function: f}}]"


def test_responses_and_scores_read_back_with_their_images(generated, run_on_ranks, tmp_path):
    folder, own, extracted = generated
    assert images_of(folder / "generate") == [(own,), (own,), (extracted,), (extracted,)]
    words = [f"data.path={folder / 'generate'}", function_source(folder), "score.comparisons=true"]
    run_on_ranks(1, f"{__name__}:stage", name="score", run_dir=str(tmp_path / "score"), overrides=words)
    (first,), (second,) = images_of(tmp_path / "score" / "comparisons.jsonl")
    assert (first.path, Path(second.path).parent) == (own.path, tmp_path / "score" / "images")
    scores = [int(row["score"]) for row in rows(tmp_path / "score" / "scores.jsonl")]
    assert scores == [red_of(first)] * 2 + [red_of(second)] * 2


def test_evaluate_scores_and_judges_with_the_images(generated, run_on_ranks, tmp_path):
    folder, _, _ = generated
    images = [write_image(tmp_path, seed) for seed in (0, 3)]
    prompts = write_rows(tmp_path / "prompts.jsonl", [{"prompt": prompt_value(asked(image))} for image in images])
    server = Server()
    server.answers = [verdict("A")]
    policies = f"evaluate.policies=[{folder / 'policy'},{write_image_model(tmp_path / 'other', seed=1)}]"
    words = [policies, f"data.path={prompts}", function_source(folder), "generation.max_new_tokens=4"]
    words += [f"evaluate.judge.url={server.url}", "evaluate.judge.model=m", "evaluate.judge.parallel=1"]
    (shown,) = run_on_ranks(1, f"{__name__}:stage", name="evaluate", run_dir=str(tmp_path / "run"), overrides=words)
    reds = [red_of(image) for image in images for _ in range(2)]
    assert [int(row["score"]) for row in rows(tmp_path / "run" / "responses.jsonl")] == reds
    assert [red for request in server.asked for red in sent_reds(request)] == reds
    assert "[image: 3.png] What?" in shown


def test_stored_scores_and_raft_responses_depend_on_the_images(tmp_path):
    data = SourceConfig(
        path=str(write_rows(tmp_path / "a.jsonl", [{"prompt": "?", "response": "!", "image": "0.png"}]))
    )
    before = write_image(tmp_path, 0)
    digest = survey_rows(data, open_sources(data, data.path), RewardConfig()).images
    shutil.copy(write_image(tmp_path, 3).path, before.path)
    assert survey_rows(data, open_sources(data, data.path), RewardConfig()).images != digest

    def store(image):
        return ResponseStore(tmp_path, 1, {}, [Prompt(np.arange(3), asked(image), "What?", {}, "")])

    store(before).begin()
    store(before).finish([])
    assert store(before).has_same_prompts()
    assert not store(image_ref(before.path)).has_same_prompts()


def test_only_files_that_are_named_by_their_digest_are_copied(tmp_path):
    extracted = keep_image(write_image(tmp_path, 0), tmp_path / "cache")
    named_by_md5 = shutil.copy(write_image(tmp_path, 1).path, tmp_path / f"{'a' * 32}.png")
    (row,) = with_kept_images([{"images": [extracted.path, str(named_by_md5)]}], tmp_path / "run")
    shutil.rmtree(tmp_path / "cache")
    assert [image_ref(path) for path in row["images"]] == [extracted, image_ref(named_by_md5)]
    assert row["images"][1] == str(named_by_md5)


def test_a_study_groups_by_image_and_serves_only_its_own_copies(tmp_path):
    pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")
    from rlhf_cli.stages.annotate.results import write_results
    from rlhf_cli.stages.annotate.stage import read_items
    from tests.support.studies import ask, judge_all, make_study, served

    a, b, unused = (write_image(tmp_path, seed) for seed in (0, 3, 6))
    copy = image_ref(shutil.copy(a.path, tmp_path / "copy.png"))
    given = [(a, "x"), (b, "y"), (copy, "xx"), (b, "yy"), (unused, "z")]
    file = write_rows(tmp_path / "a.jsonl", [{"prompt": "What?", "response": r, "image": i.path} for i, r in given])
    run_dir = tmp_path / "run"
    keep = partial(keep_image, run_dir=run_dir)
    items = read_items(SourceConfig(path=str(file)), AnnotationConfig(), lambda line: None, keep).items
    assert [[response.text for response in item.responses] for item in items] == [["x", "xx"], ["y", "yy"]]
    content = Path(a.path).read_bytes()
    shutil.copy(unused.path, a.path)
    study = make_study(run_dir, items, mode="rank")
    with served(study, run_dir) as addresses:
        address = addresses["me"]
        showing = ask(address).state["showing"]
        assert "[image 1]" in showing["prompt"]
        assert showing["images"] == [(a, b)[study.left("me")[0].item].digest]
        with urllib.request.urlopen(f"{address}image/{a.digest}") as reply:
            assert reply.read() == content
        assert ask(address, f"image/{unused.digest}").status == 404
        judge_all(address)
    write_results(study, run_dir)
    assert images_of(run_dir / "comparisons.jsonl") == [(a,), (b,)]


def test_a_study_shows_a_prompt_whose_images_were_ignored():
    assert Item([{"role": "user", "content": "What?", "images": ["gone.png"]}], []).plain_prompt == "What?"


def test_comparisons_do_not_bring_ignored_images_back(tmp_path):
    pytest.importorskip("krippendorff", reason="pip install 'rlhf-cli[annotate]'")
    from rlhf_cli.stages.annotate.results import with_prompt

    path = write_image(tmp_path, 0).path
    asked = {"role": "user", "content": "What?", "images": [path], "ignored_images": "mine"}
    sides = {side: [{"role": "assistant", "content": side, "image": path}] for side in ("chosen", "rejected")}
    annotated = with_prompt(Item([asked], []), sides)
    assert images_of(write_rows(tmp_path / "rows.jsonl", [annotated])) == [()]
    assert list(annotated["prompt"][0].values()) == list(asked.values())


def test_a_reward_adapter_on_the_shared_base_reads_the_images(generated, run_on_ranks, tmp_path):
    folder, _, _ = generated
    paths = [write_image(tmp_path, seed).path for seed in (0, 3)]
    pairs = [{"prompt": "What?", "image": path, "chosen": "Yes", "rejected": "No"} for path in paths]
    common = [f"model.path={folder / 'policy'}", f"data.path={write_rows(tmp_path / 'pairs.jsonl', pairs)}"]
    common += [
        "lora=r16",
        "data.validation_split_percentage=0",
        "train.micro_batch_size=2",
        "logging.tensorboard=false",
    ]
    words = [*common, "train.max_steps=1", "train.global_batch_size=2"]
    run_on_ranks(1, f"{__name__}:stage", name="rm", run_dir=str(tmp_path / "rm"), overrides=words)
    words = [*common, f"reward.sources=[{{path: {tmp_path / 'rm'}}}]", "ppo.sharing=hydra", "ppo.num_iterations=1"]
    words += ["ppo.rollout_batch_size=48", "ppo.num_mini_batches=1", "generation.max_new_tokens=1"]
    (shown,) = run_on_ranks(1, f"{__name__}:stage", name="ppo", run_dir=str(tmp_path / "ppo"), overrides=words)
    samples = tmp_path / "ppo" / "samples" / "iteration_00000000.jsonl"
    # The text of these gives the sampled token again.
    letters = [(row, *images) for row, images in zip(rows(samples), images_of(samples), strict=True) if is_letter(row)]
    assert {image.path for _, image in letters} == set(paths)
    expected = open_reward(tmp_path / "rm", device="cpu").score(
        [prompt_value(asked(image)) for _, image in letters], [row["response"] for row, _ in letters]
    )
    assert [row["reward/model"] for row, _ in letters] == pytest.approx(expected, abs=1e-5)
    assert "[image: " in shown


def is_letter(row):
    return len(row["response"]) == 1 and row["response"].isascii() and row["response"].isalnum()


def sft_run(place, *steps):
    """steps: the (image, response) of the rows of each file of samples."""
    run_dir = make_run(place, "sft", [])
    (run_dir / "samples").mkdir()
    for step, samples in enumerate(steps):
        lines = [{"prompt": "What?", "response": response, "images": [image.path]} for image, response in samples]
        write_rows(run_dir / "samples" / f"step_{step}.jsonl", lines)
    return read_run(run_dir, "sft")


def test_the_report_pairs_responses_by_image_and_embeds_thumbnails(tmp_path, monkeypatch):
    a, b, gone = (write_image(tmp_path, seed) for seed in (0, 1, 2))
    Image.open(b.path).resize((800, 400)).save(b.path)
    Path(gone.path).unlink()
    run = sft_run(tmp_path / "sft", [(b, "b0"), (a, "a0"), (gone, "c0")], [(a, "a1"), (b, "b1"), (gone, "c1")])
    (comparison,) = compare_responses([run])
    paired = [[column[prompt]["response"] for column in comparison.columns.values()] for prompt in comparison.prompts]
    assert paired == [["a0", "a1"], ["b0", "b1"], ["c0", "c1"]]
    page = render([run])
    sources = [element.get("src").partition(",")[2] for element in parsed(page).iter("img")]
    assert [Image.open(io.BytesIO(base64.b64decode(source))).size for source in sources] == [(16, 16), (192, 96)]
    assert "[image: 2.png] no longer exists" in texts(page, "figcaption")
    monkeypatch.setattr(report_images, "MAX_PAGE_BYTES", 1)
    assert render([run]).count("<img") == 1


def test_the_report_finds_the_copies_of_a_run_that_was_moved(generated, tmp_path):
    folder, _, _ = generated
    moved = shutil.copytree(folder / "generate", tmp_path / "moved")
    responses = moved / "responses.jsonl"
    responses.write_text(responses.read_text().replace(json.dumps(str(folder / "generate"))[1:-1], "/gone"))
    page = render([read_run(moved, "moved")])
    assert page.count("<img") == 2
    assert page.count(">What?<") == 2
