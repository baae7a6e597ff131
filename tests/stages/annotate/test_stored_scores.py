"""The agreement with the reward uses a reward's scores, and never a column that a run has copied from its prompts."""

import pytest

pytest.importorskip("uvicorn", reason="pip install 'rlhf-cli[annotate]'")

from rlhf_cli.common.files import write_json, write_rows
from rlhf_cli.options.schema import AnnotationConfig, SourceConfig
from rlhf_cli.stages.annotate.items import read_items
from tests.support.report_cases import make_run


@pytest.mark.parametrize(
    ("stage", "metrics", "expected"),
    [("generate", None, None), ("evaluate", {"length": 1}, None), ("evaluate", {"reward": 98}, 98), (None, None, 98)],
    ids=["generate", "evaluate without a reward", "evaluate", "no run"],
)
def test_a_score_of_the_dataset_is_not_the_reward(stage, metrics, expected, tmp_path):
    folder = tmp_path / "run"
    if stage:
        make_run(folder, stage, [])
    if metrics:
        write_json(folder / "evaluation.json", {"policies": {"a": metrics}, "win_rates": {}})
    write_rows(folder / "responses.jsonl", [{"prompt": "Why?", "response": "So.", "policy": "a", "score": 98}])
    data = SourceConfig(path=str(folder / "responses.jsonl"))
    (item,) = read_items(data, AnnotationConfig(mode="rate"), print).items
    assert [response.score for response in item.responses] == [expected]
