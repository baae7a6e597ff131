"""`rlhf score` with a judge that ranks: its position bias, and the preference data that it labels."""

import json

import pytest

from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.options.schema import SourceConfig
from rlhf_cli.reward.judge.position import MOSTLY_TIES
from rlhf_cli.stages.score.comparisons import write_comparisons
from rlhf_cli.stages.score.rows import diverging_rows
from tests.support.http_server import Server, tagged, verdict
from tests.support.stage_cases import run_stage, write_rows

RUN = "tests.stages.test_score_judge:run_score"


def run_score(ranks, run_dir, data, url, refused=False):
    source = f"{{type: judge, mode: rank, url: '{url}', model: m, parallel: 1}}"
    words = [f"data.path={data}", f"reward.sources=[{source}]", "reward.batch_size=1", "score.comparisons=true"]
    return run_stage("score", ranks, run_dir, [*words, "logging.progress=none"], refused=refused)


def longer_or_first(request):
    return verdict("B" if len(tagged(request, "answer_b")) > len(tagged(request, "answer_a")) else "A")


def read(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


@pytest.mark.distributed
def test_position_bias_covers_the_rows_before_a_resume(run_on_ranks, tmp_path):
    """The first part has 8 pairs on which the judge says A twice. Of the other 4 it agrees with 3."""
    sides = [("x", "y")] * 8 + [("xx", "y")] * 3 + [("x", "yy")]
    rows = [{"prompt": f"p{i}", "chosen": chosen, "rejected": rejected} for i, (chosen, rejected) in enumerate(sides)]
    server = Server()
    server.answers = [*[longer_or_first] * 19, (401, "expired"), longer_or_first]
    run_dir = tmp_path / "run"
    arguments = {"run_dir": str(run_dir), "data": str(write_rows(tmp_path / "pairs.jsonl", rows)), "url": server.url}
    run_on_ranks(1, RUN, refused=True, **arguments)
    metrics, _ = run_on_ranks(2, RUN, **arguments)
    assert len(server.asked) == 24 + 1
    assert metrics["accuracy"] == pytest.approx((8 / 2 + 3) / 12)
    assert metrics["reward_stats/judge/order_consistency"] == pytest.approx(4 / 12)
    assert metrics["reward_stats/judge/first_position_rate"] == pytest.approx((16 + 4) / 24)
    bias = json.loads((run_dir / "summary.json").read_text())["judges"]["judge"]
    assert bias["first_position_rate"]["low"] < 20 / 24 < bias["first_position_rate"]["high"]
    assert MOSTLY_TIES in bias["sentence"]
    settings = SourceConfig(path=str(run_dir))
    labelled = [row for _, row in parsed_rows(settings, open_sources(settings, settings.path))]
    assert [row.responses[row.ranks.index(1)] for row in labelled] == ["xx", "xx", "xx", "yy"]


def comparisons(folder, lines, **options):
    write_rows(folder / "scores.jsonl", lines)
    write_comparisons(folder, **options)
    return read(folder / "comparisons.jsonl")


def test_pairs_and_rankings_are_relabelled_row_by_row(tmp_path):
    pair = {"chosen": "a", "rejected": "b", "chosen_score": 0, "rejected_score": 1}
    lines = [
        pair | {"prompt": "p"},
        {"prompt": "p", "responses": ["c", "d", "e"], "ranks": [1, 2, 3], "scores": [2, None, 3]},
        pair | {"prompt": "tie", "chosen_score": 1},
        pair | {"prompt": "unscored", "chosen_score": None},
        pair | {"prompt": "skipped"},
        pair,
    ]
    assert comparisons(tmp_path, lines, skipped={4}) == [
        {"prompt": "p", "responses": ["a", "b"], "scores": [0, 1]},
        {"prompt": "p", "responses": ["c", "e"], "scores": [2, 3]},
        {"chosen": "b", "rejected": "a"},
    ]


def test_win_rates_of_different_groups_are_not_compared(tmp_path):
    """The judge has ranked a with b and c with d, and has graded e and f."""
    scored = [("p", "a", 1), ("p", "b", 0), ("q", "e", 0.2), ("p", "c", 0.5), ("p", "d", 0.5), ("q", "f", 0.7)]
    lines = [{"prompt": prompt, "response": response, "score": score} for prompt, response, score in scored]
    assert [row["responses"] for row in comparisons(tmp_path, lines, is_relative=True)] == [["a", "b"], ["e", "f"]]
    assert [row["responses"] for row in comparisons(tmp_path, lines)] == [["a", "b", "c", "d"], ["e", "f"]]


def test_conversations_that_diverge_early_are_found(tmp_path):
    def talk(texts):
        return [{"role": role, "content": text} for role, text in zip(("user", "assistant") * 2, texts, strict=True)]

    rows = [{"chosen": talk("abcd"), "rejected": talk(rejected)} for rejected in ("abcx", "axcy")]
    assert diverging_rows(SourceConfig(path=str(write_rows(tmp_path / "pairs.jsonl", rows)))) == {1}
