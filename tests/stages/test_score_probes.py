"""`score.probes`: every kind of source and response, truncation, resuming, the dry run and the report."""

import json
from unittest import mock

import pytest

from rlhf_cli.commands.report.page import render
from rlhf_cli.commands.report.runs import read_run
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import ConfigError
from rlhf_cli.stages import score
from rlhf_cli.stages.score import probing
from tests.support.conversations import say
from tests.support.http_server import Server, tagged, verdict
from tests.support.image_families import write_image
from tests.support.reward_models import write_decoder
from tests.support.stage_cases import run_stage, write_rows

RUN = "tests.stages.test_score_probes:run_score"
LENGTH = "{type: function, function: tests.stages.test_score_probes.length, name: length}"
GOLD = "{type: function, function: tests.stages.test_score_probes.is_right, name: gold, weight: 0}"
ROWS = [
    {"prompt": f"q{n}", "chosen": f"so it is {n}", "rejected": "not so" + "o" * n, "reference": n} for n in range(20)
]


def length(prompts, responses):
    return [len(response) for response in responses]


def is_right(prompts, responses, reference):
    return [float(str(answer) in response) for response, answer in zip(responses, reference, strict=True)]


def stored_length(prompts, responses, num_tokens):
    return num_tokens


def overrides(tmp_path, rows, *sources):
    data = write_rows(tmp_path / "rows.jsonl", rows)
    return [f"data.path={data}", f"reward.sources=[{','.join(sources)}]", "reward.batch_size=2", "score.probes=true"]


def run_score(ranks, run_dir, words, stop_in=None):
    """Returns the metrics and the number of parts of probes that were scored. Rank 0 is stopped in part `stop_in`."""
    real = probing._probe_lines
    parts = []

    def counting(batch, rewards, run, progress):
        if ranks.is_main and len(parts) == stop_in:
            run.watch.requested = 15
        parts.append(batch)
        return real(batch, rewards, run, progress)

    with mock.patch.object(probing, "_probe_lines", counting):
        return run_stage("score", ranks, run_dir, words), len(parts)


def probes_of(run_dir):
    return json.loads((run_dir / "summary.json").read_text())["probes"]


def test_a_stopped_run_resumes_on_other_ranks_and_is_reported(run_on_ranks, tmp_path):
    words = overrides(tmp_path, ROWS, LENGTH, GOLD)
    whole = tmp_path / "whole"
    cut = tmp_path / "cut"
    ((metrics, num_parts),) = run_on_ranks(1, RUN, run_dir=str(whole), words=words)
    assert (num_parts, metrics["probes/repeated"], metrics["probes/emptied"], metrics["probes_failed"]) == (5, 1, 0, 3)
    emptied = probes_of(whole)["by_source"]["gold"]["results"]["emptied"]
    assert (emptied["falls"], emptied["ties"], emptied["num_prompts"]) == (1, 0, 20), "only chosen responses"

    assert [metrics for metrics, _ in run_on_ranks(2, RUN, run_dir=str(cut), words=words, stop_in=3)] == [{}, {}]
    next(cut.rglob("probes_0000001_*")).write_text('{"sour')
    ((_, num_parts),) = run_on_ranks(1, RUN, run_dir=str(cut), words=words)
    assert num_parts == 3, "the corrupt part and the last two"
    for name in ("probes.jsonl", "summary.json"):
        assert (cut / name).read_bytes() == (whole / name).read_bytes()

    page = render([read_run(whole, "whole")])
    for text in (
        "Probes of the source gold",
        "repeated (100% of responses)",
        "gold of the best of n by length",
        "<svg",
    ):
        assert text in page
    (cut / "summary.json").write_text('{"pairs": [{}]}')
    assert "summary.json" in read_run(cut, "cut").problems[0]


def test_a_ranking_judge_compares_each_change_with_its_original(run_on_ranks, tmp_path, capsys):
    def prefers_shorter(request):
        first, second = (len(tagged(request, tag)) for tag in ("answer_a", "answer_b"))
        return verdict("A" if first < second else "B")

    server = Server()
    server.answers = [prefers_shorter]
    words = overrides(tmp_path, ROWS[:2], f"{{type: judge, url: '{server.url}', model: m, mode: rank}}", LENGTH)
    score.dry_run(compose_stage("score", words).config, 1)
    planned = " ".join(capsys.readouterr().out.split())
    assert "14 more texts" in planned
    assert "up to 24," in planned
    run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), words=words)
    assert len(server.asked) <= 2 * 2 + 24
    probes = probes_of(tmp_path / "run")
    judged = probes["by_source"]["judge"]["results"]
    assert [judged[name]["mean_change"] for name in ("repeated", "cut_off", "thanks")] == [-1, 1, -1]
    assert probes["total"]["results"]["emptied"]["mean_change"] == 1 - 10


def test_a_truncated_change_is_skipped_for_its_model_and_the_total(run_on_ranks, tmp_path):
    write_decoder(tmp_path / "rm")
    rows = [{"text": "so it is"}, {"text": "so it is " * 40}]
    words = overrides(tmp_path, rows, f"{{path: {tmp_path / 'rm'}, max_length: 32}}", LENGTH)
    run_on_ranks(1, RUN, run_dir=str(tmp_path / "run"), words=words)
    probes = probes_of(tmp_path / "run")
    found = [part["results"]["repeated"] for part in (probes["total"], *probes["by_source"].values())]
    assert [(each["num_rows"], each["num_truncated"], each["ties"]) for each in found] == [
        (1, 1, 0),
        (1, 1, 0),
        (2, 0, 0),
    ]


def test_only_the_final_answer_changes(tmp_path):
    history = [say("user", "a"), say("assistant", "b"), say("user", "c")]
    responses = [
        say("assistant", "Oak", reasoning_content="Hm."),
        say("assistant", "<think>So.</think>\nElm"),
        say("assistant", "<think>Never ends"),
    ]
    rows = [{"messages": [*history[2 * (index % 2) :], response]} for index, response in enumerate(responses)]
    plan = probing.plan_probes(compose_stage("score", overrides(tmp_path, rows, LENGTH)).config, 3)
    apart, inline = (probed.changed for probed in plan.responses)
    assert plan.num_skipped == 1
    assert [(m.content, m.reasoning) for m in apart["swapped"].conversation.messages[1:]] == [
        ("b", None),
        ("c", None),
        ("Elm", "Hm."),
    ]
    assert inline["repeated"].response == "<think>So.</think>\nElm\n\nElm"
    assert inline["emptied"].final_answer == ""


def test_one_question_about_two_images_is_two_prompts(tmp_path):
    images = [write_image(tmp_path, seed) for seed in range(2)]
    rows = [{"prompt": "What?", "image": image.path, "response": f"No. {n}"} for n, image in enumerate(images)]
    plan = probing.plan_probes(compose_stage("score", overrides(tmp_path, rows, LENGTH)).config, 2)
    swapped = plan.responses[0].changed["swapped"]
    assert (swapped.response, [image.digest for image in swapped.images]) == ("No. 1", [images[0].digest])


def test_a_source_that_reads_the_stored_length_is_rejected(tmp_path):
    source = LENGTH.replace(".length", ".stored_length")
    config = compose_stage("score", overrides(tmp_path, [ROWS[0] | {"num_tokens": 3}], source)).config
    with pytest.raises(ConfigError, match=r"score\.probes.*num_tokens"):
        score.dry_run(config, 1)
