"""Reading stored responses."""

from rlhf_cli.common.files import write_rows
from rlhf_cli.reporting.analysis.stored import evaluation_files, stream_responses, training_files


def test_files_of_every_layout_get_their_number_in_the_log(tmp_path):
    names = {
        1: "samples/iteration_00000000.jsonl",
        3: "samples/iteration_03/generated.jsonl",
        11: "rollouts/iteration_00000011.jsonl",
    }
    others = ["samples/iteration_00000010.jsonl", "samples/.iteration_04/scored.jsonl", "samples/eval_00000002.jsonl"]
    for name in [*names.values(), *others, "rollouts/.iteration_00000012.jsonl.tmp"]:
        write_rows(tmp_path / name, [])
    assert list(training_files(tmp_path).items()) == [(number, tmp_path / name) for number, name in names.items()]
    assert list(evaluation_files(tmp_path)) == [2]
    assert training_files(tmp_path / "missing") == {}


def test_old_corrupt_and_unfinished_rows(tmp_path):
    path = tmp_path / "rows.jsonl"
    episode = [{"role": "assistant", "content": "a"}, {"role": "tool", "content": "4"}]
    rows = [
        {"prompt": "p", "response": "x", "reward/a": 1, "reward/b": None, "score": float("nan"), "tokens": "3"},
        {"prompt": "p", "response": episode},
        {"prompt": "p", "response": 3},
        {"prompt": "q", "response": "<think>y", "sampled_text": "y"},
    ]
    write_rows(path, rows)
    path.write_text(path.read_text() + '{"prompt": "unfini')
    corrupt_lines = []
    responses = list(stream_responses(path, corrupt_lines.append))
    assert [(response.text, response.group) for response in responses] == [("x", 0), ("a", 0), ("y", 1)]
    assert (responses[0].by_source, responses[0].score, responses[0].num_tokens) == ({"a": 1.0}, None, None)
    assert corrupt_lines == [3]
    assert list(stream_responses(tmp_path / "removed.jsonl")) == []
