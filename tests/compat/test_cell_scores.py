"""A reward function gives the scores that its release gave on CSV, Excel and JSONL rows, without a new option."""

import json
import pickle

import pytest

from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.common.user_code.cells import CELLS, make_cell
from rlhf_cli.data.prepare.prompts import prepare_prompts
from rlhf_cli.errors import RunFailed
from rlhf_cli.options.schema import PromptDataConfig, RewardConfig, SourceConfig, build
from rlhf_cli.reporting.metrics import read_metrics
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText
from rlhf_cli.stages.score.rows import scorable_rows, score_line
from rlhf_cli.store.manifest import update_manifest
from tests.releases import FOLDER, cell_rewards
from tests.releases.cell_scores import SCORES, TABLE
from tests.support.data_layouts import TEMPLATE, TOKENIZER
from tests.support.notices import record_notices
from tests.support.rl_cases import Runs, beside
from tests.support.tables import write_table
from tests.support.tool_cases import play

LINES = [json.loads(line) for line in SCORES.read_text().splitlines()]
RECORDED = {(line["release"], line["suffix"]): line["scores"] for line in LINES}
BOTH = RECORDED["0.5.0", ".csv"] | RECORDED["0.6.0", ".csv"]
NEED_STRINGS = {"text_search", "text_empty", "text_slice", "text_key"}
CONFLICTS = {"text_key", "text_mixed", "text_mixed_sets", "text_mixed_condition"}
CONFLICTS |= {"value_product", "value_order", "value_key", "value_condition"}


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
def test_another_row_changes_no_score_without_a_conflict(tmp_path, cell):
    names = [name for name in BOTH if name.startswith(("text_", "value_equals", "value_arithmetic", "value_itself"))]
    texts = texts_in(write_table(tmp_path / "a.csv", [*TABLE, [cell] * len(TABLE[0])]))
    assert_scores(texts[:-1], {name: BOTH[name] for name in names})


def test_only_a_conflict_warns_and_only_once(tmp_path):
    texts = texts_in(write_table(tmp_path / "a.csv", TABLE))
    for function in BOTH:
        lines = record_notices()
        score(texts, function)
        score(texts[::-1], function)
        num_warnings = (function in CONFLICTS) + (function in NEED_STRINGS)
        assert ["data.cell_types" in line for line in lines] == [True] * num_warnings, function


def test_the_type_of_a_cell_equals_that_of_its_column():
    cells = [make_cell("x", "4", is_text=True), *(make_cell("x", text, is_text=False) for text in ("4", "0.5", "TRUE"))]
    assert list(map(type, cells)) == [str, int, float, bool]


def test_cells_survive_the_cache_and_the_transfer_between_ranks(tmp_path):
    data = PromptDataConfig(path=write_table(tmp_path / "a.csv", TABLE), cache_dir=str(tmp_path))
    prepare_prompts(data, TOKENIZER, TEMPLATE, str)
    prompts = prepare_prompts(data, TOKENIZER, TEMPLATE, str).train
    texts = [ScoredText(prompt.messages, str(prompt.columns["reference"]), prompt.columns) for prompt in prompts]
    assert_scores(pickle.loads(pickle.dumps(texts)), BOTH)
    cell = pickle.loads(pickle.dumps(make_cell("x", "4", is_text=False)))  # as for a function's own process pool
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

calls = []

def counted(prompts, responses, target):
    calls.append(None)
    return [len(calls) * {"4": 1}[cell] * (cell == 4) for cell in target]

def broken(prompts, responses, target):
    return [{}[cell] for cell in target]

def on_ranks(prompts, responses, target):
    return [(p.split()[-1] == t) + (t in p) + (t + 1 == int(p.split()[-1]) + 1) for p, t in zip(prompts, target)]

class Quiz:
    def reset(self, prompt, target, limit):
        self.goal = target
        self.limit = limit

    def get_reward(self):
        return (self.goal == "4") + (self.goal * 2 + 6) + 100 * (self.limit is None)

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
    table = [["prompt", "response", "target", "limit"], ["a", "b", 4, ""], ["c", "d", 5, 1]]
    text, _ = texts_in(write_table(tmp_path / "a.csv", table))
    lines = record_notices()
    row = {**text.columns, CELLS: text.columns.row[CELLS]}
    (sample,), _ = play({"path": str(tmp_path / "quiz.py"), "factory": "Quiz"}, [["Done."]], columns=[row])
    assert sample.episode.reward == 115
    assert ["'target'" in line and "data.cell_types" in line for line in lines] == [True]
    played = ScoredText(text.prompt, "Done.", text.columns, episode=sample.episode)
    assert score([played], "from_state", tmp_path / "quiz.py") == [15]


def test_a_function_that_needs_strings_is_called_again_only_once(tmp_path):
    (tmp_path / "quiz.py").write_text(CODE)
    texts = texts_in(write_table(tmp_path / "a.csv", TABLE[:2]))
    source = {"type": "function", "path": str(tmp_path / "quiz.py"), "function": "counted"}
    rewards = open_rewards(build(RewardConfig, {"sources": [source]}), None)
    assert [rewards.score(texts).score.item() for _ in range(3)] == [2, 3, 4]
    with pytest.raises(RunFailed, match=r"KeyError.*\(target\), set data\.cell_types"):
        score(texts, "broken", tmp_path / "quiz.py")


def test_two_ranks_get_cells_and_a_run_of_0_6_0_is_told_when_it_resumes(run_on_ranks, tmp_path):
    (tmp_path / "quiz.py").write_text(CODE)
    table = write_table(tmp_path / "a.csv", [["prompt", "target"], *([f"say {n}", n] for n in range(40))])
    words = [f"data.path={table}", f"reward.sources=[{{type: function, path: {tmp_path}/quiz.py, function: on_ranks}}]"]
    words += ["method=grpo", "ppo.num_iterations=1", "train.save_every=1", "ppo.missing_eos=none"]
    runs = Runs("ppo", tmp_path, run_on_ranks)
    run_dir = tmp_path / "run"
    runs.run(run_dir, *words, ranks=2)
    assert [line["reward/function"] for line in read_metrics(run_dir) if "reward/function" in line] == [3]
    assert "now equal both" not in beside(run_dir, "said").read_text()

    update_manifest(run_dir, started_by="0.6.0")
    stored = json.loads((run_dir / "data.json").read_text())
    stored["datasets"]["data"]["parser"] = "0.6.0/4"
    write_json(run_dir / "data.json", stored)
    runs.run(run_dir, *words, ranks=2)
    assert "(target) now equal both" in beside(run_dir, "said").read_text()
