"""Rows that lost their prompt are an error, and data that never had prompts is still read."""

import pytest

from rlhf_cli.data.prepare import parallel, workers
from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.builtin_templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import ComparisonDataConfig, DataConfig, PreferenceDataConfig, RewardConfig, SourceConfig
from rlhf_cli.stages.score.parts import survey_rows
from tests.support.conversations import save, say
from tests.support.data_tokenizers import byte_bpe, data_keys
from tests.support.notices import record_notices

TOKENIZER = byte_bpe()
CONFIGS = {"sft": DataConfig, "dpo": PreferenceDataConfig, "rm": ComparisonDataConfig}
BARE = {"chosen": "Oak", "rejected": "Fern"}
PROMPTED = {"prompt": "Name a tree."} | BARE
IMPLICIT = {"chosen": "The sky is blue.", "rejected": "The sky is green."}
CHATS = {side: [say("user", "Tree?"), say("assistant", text)] for side, text in BARE.items()}
HH = {side: f"\n\nHuman: Tree?\n\nAssistant: {text}" for side, text in BARE.items()}


@pytest.fixture(params=CONFIGS)
def prepare(request, tmp_path):
    """prepare(*sources, **options) returns the statistics of the sources. `prepare.lines` is what it printed."""

    def run(*sources, **keys):
        data = CONFIGS[request.param](cache_dir=str(tmp_path / "cache"), **data_keys(tmp_path, *sources, **keys))
        function = prepare_text if request.param == "sft" else prepare_comparisons
        record_notices(run.lines)
        return function(data, TOKENIZER, "t", TEMPLATES["chatml"], run.lines.append).info

    run.lines = []
    return run


@pytest.mark.parametrize(
    ("rows", "line"),
    [([PROMPTED, BARE], 2), ([BARE, PROMPTED], 1), ([CHATS, BARE], 2), ([BARE, HH], 1), ([PROMPTED, IMPLICIT], 2)],
)
def test_a_file_may_not_mix_pairs_with_and_without_a_prompt(prepare, rows, line):
    assert prepare(rows, allow_missing_prompt=True)[0]["kept"] == 2  # which also fills the cache
    with pytest.raises(DataError, match=rf"a.jsonl:{line}: a pair without a prompt: .*a.jsonl:{3 - line} has one"):
        prepare(rows)


def test_rows_beyond_the_limit_count_as_evidence(prepare):
    with pytest.raises(DataError, match=r"a.jsonl:3 has one"):
        prepare([BARE, BARE, PROMPTED], limit=1)


def test_skipping_drops_exactly_the_pairs_without_a_prompt(prepare, monkeypatch):
    monkeypatch.setattr(parallel, "CHUNK_SIZE", 1)
    monkeypatch.setattr(workers, "available_cores", lambda: 2)
    (info,) = prepare([BARE, PROMPTED, PROMPTED] * 3, on_bad_row="skip")
    assert (info["kept"], info["dropped"]) == (6, {"a pair without a prompt": 3})
    assert info["tokens"] == prepare([PROMPTED] * 6)[0]["tokens"]
    with pytest.raises(DataError, match=r"a.jsonl:10: a pair without a prompt"):
        prepare([PROMPTED] * 9 + [BARE])


@pytest.mark.parametrize("extension", ["csv", "json", "parquet"])
def test_a_prompt_in_an_unknown_column_is_not_skipped_over(prepare, tmp_path, extension):
    path = save(tmp_path / f"a.{extension}", [{"user_prompt": ""} | BARE, {"user_prompt": "Tree"} | BARE])
    with pytest.raises(DataError, match=r"data\.columns\.prompt=user_prompt, or set data\.allow_missing_prompt=true"):
        prepare(path, on_bad_row="skip")


@pytest.mark.parametrize(
    "columns",
    [
        {"Frage": "Baum?"},
        {"问题": "树"},
        {"userQuestion": "tree"},
        {"source": "The oak stands by the old mill."},
        {"meta": {"id": 1, "question": "tree"}},
        {"topic": "trees"},
        {"comment": "Name a tree"},
        {"dialog": [say("user", "Name a tree")]},
    ],
)
def test_columns_that_may_hold_the_prompt(prepare, columns):
    with pytest.raises(DataError, match=f"data.columns.prompt={next(iter(columns))}"):
        prepare([BARE | columns])


def test_a_prompt_in_a_column_without_a_name(prepare, tmp_path):
    (tmp_path / "a.csv").write_text(",chosen,rejected\n0,Oak,Fern\nName a tree.,Oak,Fern\n")
    with pytest.raises(DataError, match=r"a.csv:3: .* a column without a name"):
        prepare(tmp_path / "a.csv")


@pytest.mark.parametrize(
    ("sources", "keys", "place"),
    [
        ([[PROMPTED], [BARE]], {}, "b.jsonl:1"),
        ([[BARE], [HH]], {}, "a.jsonl:1"),
        ([[PROMPTED]], {"eval_rows": [IMPLICIT]}, "eval.jsonl:1"),
        ([[BARE]], {"eval_rows": [PROMPTED]}, "a.jsonl:1"),
        ([[IMPLICIT], [PROMPTED]], {}, "a.jsonl:1"),
    ],
)
def test_a_file_without_prompts_among_files_with_them(prepare, sources, keys, place):
    with pytest.raises(DataError, match=f"{place}: the pairs of this file have no prompt"):
        prepare(*sources, **keys, on_bad_row="skip")


def test_each_file_of_a_folder_is_checked(prepare, tmp_path):
    (tmp_path / "rows").mkdir()
    save(tmp_path / "rows/a.jsonl", [IMPLICIT])
    save(tmp_path / "rows/b.jsonl", [BARE, PROMPTED])
    with pytest.raises(DataError, match=r"b.jsonl:1: a pair without a prompt"):
        prepare(tmp_path / "rows")


@pytest.mark.parametrize(
    ("sources", "is_plain"),
    [
        ([[HH]], False),
        ([[CHATS]], False),
        ([[BARE]], True),
        ([[BARE | {"id": 1, "notes": "", "parts": {"length": 0.5}}]], True),
        ([[BARE | {"rater": "Ann B.", "flags": ["not safe"]}]], True),  # as `rlhf annotate` writes them
        ([[IMPLICIT], [{"positive": "Good.", "negative": "Bad."}]], True),
    ],
)
def test_data_that_never_had_prompts_is_read(prepare, sources, is_plain):
    assert [info["kept"] for info in prepare(*sources, allow_missing_prompt=True)] == [1] * len(sources)
    assert not any("plain text" in line for line in prepare.lines)
    for _ in range(2):  # the second time from the cache
        prepare.lines.clear()
        assert [info["kept"] for info in prepare(*sources)] == [1] * len(sources)
        assert any(line.startswith("warning:") and "plain text" in line for line in prepare.lines) == is_plain


@pytest.mark.parametrize("prepare", ["sft"], indirect=True)
def test_sft_does_not_train_on_a_response_without_its_prompt(prepare):
    row = {"prompt": "Tree?", "messages": [say("assistant", "Oak")]}
    with pytest.raises(DataError, match=r"prompt: prompt, response: messages.*data.format=conversation"):
        prepare([row])
    (expected,) = prepare([{"prompt": "Tree?", "response": "Oak"}])
    assert prepare([row], columns={"prompt": "prompt", "response": "messages"})[0]["tokens"] == expected["tokens"]
    assert prepare([row], format="conversation")[0]["tokens"] < expected["tokens"]


@pytest.mark.parametrize("prepare", ["sft"], indirect=True)
@pytest.mark.parametrize(
    ("columns", "keys", "is_rejected"),
    [
        ({"generation_prompt": "Write about trees."}, {}, True),
        ({"Question": "Tree?"}, {}, True),
        ({"Question": "Tree?"}, {"format": "text_only"}, False),
        ({"user_prompt": "Oaks"}, {}, False),
        ({"title": "On trees", "url": "a.html", "source": "A book about trees."}, {}, False),
    ],
)
def test_plain_text_beside_a_prompt_needs_its_format(prepare, columns, keys, is_rejected):
    text = {"text": "Oaks grow slowly."}
    if is_rejected:
        with pytest.raises(DataError, match=r"response: text.*data\.format=text_only"):
            prepare([text | columns] * 2, **keys)
        keys = {"format": "text_only"}
    assert prepare([text | columns] * 2, **keys)[0]["tokens"] == prepare([text] * 2)[0]["tokens"]


@pytest.mark.parametrize(("rows", "count"), [([PROMPTED, BARE, BARE], 1), ([PROMPTED, CHATS], 0)])
def test_score_warns_of_pairs_without_a_prompt(tmp_path, rows, count):
    data = SourceConfig(path=str(save(tmp_path / "a.jsonl", rows)))
    (info,) = survey_rows(data, open_sources(data, data.path), RewardConfig()).info
    assert info["kept"] == len(rows)
    assert sum("without a prompt" in warning for warning in info.get("warnings", ())) == count


@pytest.mark.parametrize("prepare", ["rm"], indirect=True)
def test_a_labelled_text_with_a_prompt_stays_ambiguous(prepare):
    with pytest.raises(DataError, match=r"choose data\.format"):
        prepare([{"prompt": "Tree?", "text": "Oak", "label": label} for label in (0, 1)])
