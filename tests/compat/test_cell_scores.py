"""A reward function gives the scores that its release gave on CSV, Excel and JSONL rows, without a new option."""

import json
import pickle

import pytest

from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.files import write_rows
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.schema import PromptDataConfig, RewardConfig, SourceConfig, build
from rlhf_cli.stages.score.rows import scorable_rows, score_line
from rlhf_cli.user_code.cells import CELLS, make_cell
from tests.releases import FOLDER, cell_rewards
from tests.releases.cell_scores import SCORES, TABLE
from tests.support.data_layouts import TEMPLATE, TOKENIZER
from tests.support.notices import record_notices
from tests.support.tables import write_table
from tests.support.tool_cases import play

LINES = [json.loads(line) for line in SCORES.read_text().splitlines()]
RECORDED = {(line["release"], line["suffix"]): line["scores"] for line in LINES}
BOTH = RECORDED["0.5.0", ".csv"] | RECORDED["0.6.0", ".csv"]
CONFLICTS = (
    {"text_key", "text_mixed"}
    | {f"value_{name}" for name in ("product", "order", "key", "condition", "identity", "none", "numpy", "torch")}
    | {"value_seed"}
)


def texts_in(path, **options):
    return [text for _, (text,) in scorable_rows(SourceConfig(path=str(path), **options))]


def score(texts, function, path=cell_rewards.__file__, **options):
    source = {"type": "function", "path": str(path), "function": function, **options}
    return open_rewards(build(RewardConfig, {"sources": [source]}), None).score(texts).score.tolist()


def assert_scores(texts, expected):
    for function, scores in expected.items():
        assert score(texts, function) == pytest.approx(scores, abs=1e-5), function


def test_every_release_is_recorded():
    assert {release for release, _ in RECORDED} == {p.name.removesuffix(".tar.xz") for p in FOLDER.glob("*.tar.xz")}


@pytest.mark.parametrize(("release", "suffix"), RECORDED)
def test_functions_keep_their_scores(tmp_path, release, suffix):
    assert_scores(texts_in(write_table(tmp_path / f"a{suffix}", TABLE)), RECORDED[release, suffix])


@pytest.mark.parametrize("cell", ["n/a", "2.50", "1,200"])
def test_another_row_changes_no_score(tmp_path, cell):
    assert_scores(texts_in(write_table(tmp_path / "a.csv", [*TABLE, [cell] * len(TABLE[0])]))[:-1], BOTH)


def test_only_a_conflict_warns_and_only_once(tmp_path):
    texts = texts_in(write_table(tmp_path / "a.csv", TABLE))
    for function in BOTH:
        lines = record_notices()
        score(texts, function)
        score(texts[::-1], function)
        num_columns = (function in CONFLICTS) + (function == "value_numpy")
        assert ["data.cell_types" in line for line in lines] == [True] * num_columns, function


def test_cells_survive_the_cache_and_the_transfer_between_ranks(tmp_path):
    data = PromptDataConfig(path=write_table(tmp_path / "a.csv", TABLE), cache_dir=str(tmp_path))
    prepare_prompts(data, TOKENIZER, TEMPLATE, str)
    prompts = prepare_prompts(data, TOKENIZER, TEMPLATE, str).train
    texts = [ScoredText(prompt.messages, str(prompt.columns["reference"]), prompt.columns) for prompt in prompts]
    assert_scores(pickle.loads(pickle.dumps(texts)), BOTH)
    cell = pickle.loads(pickle.dumps(make_cell("x", "4")))  # as for a function's own process pool
    assert (cell + 1, cell + "1") == (5, "41")


def test_cells_survive_a_result_file_unless_they_are_edited(tmp_path):
    rows = scorable_rows(SourceConfig(path=write_table(tmp_path / "a.csv", TABLE)))
    lines = [score_line(row, texts, [0.0], {}) for row, texts in rows]
    assert json.dumps([lines[1][name] for name in ("target", "refuse", "limit", "gold")]) == '[7, true, null, ""]'
    write_rows(tmp_path / "a.jsonl", lines)
    assert_scores(texts_in(tmp_path / "a.jsonl"), BOTH)
    assert score(texts_in(tmp_path / "a.jsonl", cell_types="text"), "value_product") == [44, 77, 1010]
    write_rows(tmp_path / "a.jsonl", [lines[0] | {"target": 5}])
    assert score(texts_in(tmp_path / "a.jsonl"), "value_product") == [10]


CODE = """
from datetime import timedelta

def duration(prompts, responses, label):
    return [timedelta(seconds=cell).seconds + 2 for cell in label]

def trl(completions, label, **kwargs):
    return [(c == cell) + (cell + 1) + any("cell" in name for name in kwargs) for c, cell in zip(completions, label)]

def openrlhf(queries, prompts, labels):
    return {"rewards": [queries[0].endswith(labels[0]) + (labels[0] + 1)]}

def verl(solution_str, ground_truth):
    return 6 * (solution_str == ground_truth)

class Quiz:
    def reset(self, prompt, target, limit):
        self.goal = target
        self.limit = limit

    def get_reward(self):
        return (self.goal == "4") + (self.goal + 10) + 100 * (self.limit is None)

def from_state(environments, **kwargs):
    return [(quiz.goal == "4") + (quiz.goal + 10) for quiz in environments]
"""


@pytest.mark.parametrize("function", ["duration", "trl", "openrlhf", "verl"])
@pytest.mark.parametrize("row", [{"prompt": "2+2", "response": 4, "label": 4}, {"text": 4, "label": 4}])
def test_every_convention_gets_cells(tmp_path, function, row):
    (tmp_path / "quiz.py").write_text(CODE)
    texts = texts_in(write_table(tmp_path / "a.csv", [row, row.values()]))
    assert score(texts, function, tmp_path / "quiz.py", reference="label") == [6]


def test_an_environment_gets_cells_and_passes_them_on(tmp_path):
    (tmp_path / "quiz.py").write_text(CODE)
    (text,) = texts_in(write_table(tmp_path / "a.csv", [["prompt", "response", "target", "limit"], ["a", "b", 4, ""]]))
    lines = record_notices()
    row = {**text.columns, CELLS: text.columns.row[CELLS]}
    (sample,), _ = play({"path": str(tmp_path / "quiz.py"), "factory": "Quiz"}, [["Done."]], columns=[row])
    assert sample.episode.reward == 115
    assert ["'limit'" in line and "data.cell_types" in line for line in lines] == [True]
    played = ScoredText(text.prompt, "Done.", text.columns, episode=sample.episode)
    assert score([played], "from_state", tmp_path / "quiz.py") == [15]
