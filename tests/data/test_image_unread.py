"""Images that cannot be read must not turn their rows into text."""

import json

import openpyxl
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from openpyxl.drawing.image import Image as Picture

from rlhf_cli.data.prepare.comparisons import prepare_comparisons
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.render.builtin_templates import TEMPLATES
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import DataConfig, PreferenceDataConfig
from tests.support.image_data import image_model, write_rows
from tests.support.image_families import drawn_image, write_image

QA = {"prompt": "q", "response": "a"}
PAIR = {"prompt": "q", "chosen": "a", "rejected": "b"}


@pytest.fixture
def read(tmp_path):
    for seed in range(2):
        write_image(tmp_path, seed)

    def read(row, **options):
        data = DataConfig(path=str(write_rows(tmp_path, row)), cache_dir=str(tmp_path / "cache"), **options)
        return [row for _, row in parsed_rows(data, open_sources(data, data.path))]

    return read


def test_images_beyond_the_limit_leave_the_data_text(tmp_path, tmp_path_factory):
    tokenizer = image_model(tmp_path_factory.getbasetemp(), "qwen3_vl").tokenizer
    write_image(tmp_path, 0)
    paths = [write_rows(tmp_path, PAIR, PAIR), write_rows(tmp_path, PAIR | {"image": "0.png"}, name="more.jsonl")]
    data = PreferenceDataConfig(path=list(map(str, paths)), limit=1, cache_dir=str(tmp_path / "cache"))
    found = prepare_comparisons(data, tokenizer, "t", TEMPLATES["chatml"], print)
    assert (len(found.train), found.train.images) == (1, None)


@pytest.mark.parametrize(
    "cell",
    [
        str(drawn_image(0)),  # as pandas saves it
        str([drawn_image(0)]),
        str({"bytes": b"\x89PNG\r\n", "path": None}),  # as datasets saves it in CSV
        str(b"\xff\xd8\xff\xe0"),
        "#VALUE!",
        {"bytes": [137, 80], "path": None},
        [["0.png", "1.png"]],
        {"left": "0.png", "right": "1.png"},
        {"bytes": [None], "path": ["0.png"]},
    ],
    ids=range(9),
)
def test_images_in_a_form_that_is_not_read_are_bad_rows(read, cell):
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*(not an image|saved as text)"):
        read(QA | {"image": cell})


DEEP = '{"image": ' * 400 + '"0.png"' + "}" * 400


@pytest.mark.parametrize("value", [json.loads(DEEP), DEEP, "~\0.png", "~%00.png", "~\ud800.png"], ids=range(5))
def test_deep_nesting_and_impossible_paths_are_bad_rows(read, value):
    question = {"role": "user", "content": "q", "image_url": value}
    in_message = {"messages": [question, {"role": "assistant", "content": "a"}], "images": ["1.png"]}
    for row in (QA | {"images": value}, in_message):
        with pytest.raises(DataError, match=r"rows.jsonl:1: .*data.on_bad_row"):
            read(row)
        assert read(row, on_bad_row="skip") == []


def test_an_object_that_only_mentions_images_is_an_ordinary_column(read):
    cell = [{"thumbnail": "small/7.jpg", "kind": "photo"}]
    (row,) = read(QA | {"images": cell})
    assert (row.messages[0].parts, row.columns["images"]) == (["q"], cell)


@pytest.mark.parametrize("cell", ["000123", 123])
def test_a_column_that_was_named_must_hold_images(read, cell):
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*123"):
        read(QA | {"photo": cell}, columns={"images": "photo"})


def test_the_rejected_side_cannot_have_images_of_its_own(read):
    assert read(PAIR | {"images": ["0.png"], "rejected_images": ["0.png"]})
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*rejected_images"):
        read(PAIR | {"images": ["0.png"], "rejected_images": ["1.png"]})


def test_text_with_names_of_absent_files_is_told_how_to_ignore_them(read):
    with pytest.raises(DataError, match=r"cover.jpg.*data.images=ignore"):
        read(QA | {"image": "cover.jpg"})


def test_pictures_in_a_workbook_get_a_warning(tmp_path):
    def warnings(workbook):
        workbook.save(tmp_path / "rows.xlsx")
        data = DataConfig(path=str(tmp_path / "rows.xlsx"), cache_dir=str(tmp_path / "cache"))
        ((source, _),) = parsed_rows(data, open_sources(data, data.path))
        return source.stats.warnings

    workbook = openpyxl.Workbook()
    workbook.active.append(["prompt", "response", "image"])
    workbook.active.append(["q", "a"])
    assert not warnings(workbook)
    workbook.active.add_image(Picture(write_image(tmp_path, 0).path), "C2")
    assert ["pictures" in warning for warning in warnings(workbook)] == [True]


@pytest.mark.parametrize(("stored", "given"), [("cafe\u0301.png", "caf\xe9.png"), ("caf\xe9.png", "cafe\u0301.png")])
def test_accents_in_a_file_name_may_be_decomposed(read, tmp_path, stored, given):
    (tmp_path / "0.png").rename(tmp_path / stored)
    (row,) = read(QA | {"image": given})
    assert row.columns["image"].image == write_image(tmp_path, 0)


def test_a_container_image_in_a_message_is_an_ordinary_key(read):
    messages = [{"role": "user", "content": "q", "image": "python:3.12"}, {"role": "assistant", "content": "a"}]
    assert read({"messages": messages})[0].messages[0].extra == {"image": "python:3.12"}


def test_an_image_that_the_sides_of_a_pair_lack_is_a_bad_row(read):
    prompt = [{"role": "user", "content": [{"type": "image", "path": "0.png"}, {"type": "text", "text": "q"}]}]
    chosen, rejected = ([{"role": "user", "content": "q"}, {"role": "assistant", "content": text}] for text in "ab")
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*image"):
        read({"prompt": prompt, "chosen": chosen, "rejected": rejected})


ASKED = {"role": "user", "content": "q"}
ANSWERED = {"role": "assistant", "content": "a"}
TEXT = {"type": "text", "text": "q"}
RESULT = {"type": "tool_result", "content": [TEXT | {"image_url": "0.png"}]}
WHOLE = {"chosen": [ASKED, ANSWERED], "rejected": [ASKED, ANSWERED | {"content": "b"}]}
SHOWN = ASKED | {"content": [{"type": "image", "path": "0.png"}, TEXT]}
RETURNED = {"functionResponse": {"name": "f", "response": {}, "parts": [{"fileData": {"fileUri": "0.png"}}]}}
SCREENSHOT = {"type": "input_image", "image_url": "0.png"}
STRAY = {
    "glm": ("image", {"messages": [ASKED | {"image": "0.png"}, ANSWERED]}),
    "one of images": ("images", {"messages": [ASKED | {"images": "0.png"}, ANSWERED]}),
    "camel case": ("imageUrl", {"messages": [ASKED | {"imageUrl": "https://example.org/7"}, ANSWERED]}),
    "no extension": ("image_path", {"messages": [ASKED | {"image_path": "scan"}, ANSWERED]}),
    "response": ("image", {"prompt": "q", "response": [ANSWERED | {"image": "0.png"}]}),
    "sharegpt": ("img", {"conversations": [{"from": "human", "value": "q", "img": ["0.png"]}, ANSWERED]}),
    "video": ("video", {"messages": [ASKED | {"video": "clip.mp4"}, ANSWERED]}),
    "text part": ("image_url", {"messages": [ASKED | {"content": [TEXT | {"image_url": {"url": "0.png"}}]}, ANSWERED]}),
    "exchange": ("image_url", {"messages": [{"human": [TEXT | {"image_url": "0.png"}], "assistant": "a"}]}),
    "tool result": ("image_url", {"messages": [ASKED | {"content": [RESULT]}, ANSWERED]}),
    "gemini": ("fileData", {"contents": [{"parts": [{"text": "q", "fileData": {"fileUri": "0.png"}}]}, ANSWERED]}),
    "lmflow": ("images", {"conversation": {"messages": [ASKED, ANSWERED], "images": ["0.png"]}}),
    "in lmflow": ("image", {"conversation": {"messages": [ASKED | {"image": "0.png"}, ANSWERED]}}),
    "history": ("image", QA | {"history": [ASKED | {"image": "0.png"}, ANSWERED]}),
    "pair": ("image", PAIR | {"prompt": [ASKED | {"image": "0.png"}]}),
    "ranked": ("image", {"prompt": "q", "responses": [{"text": t, "rank": ord(t), "image": "0.png"} for t in "ab"]}),
    "function response": ("fileData", {"contents": [{"role": "user", "parts": [RETURNED]}, ANSWERED]}),
    "replaced prompt": ("image", WHOLE | {"question": SHOWN, "images": None}),
    "replaced list": ("images", WHOLE | {"prompt": [ASKED | {"images": ["0.png"]}]}),
    "another image": ("image", {"messages": [ASKED | {"image": "1.png"}, ANSWERED], "images": ["0.png"]}),
    "responses api": ("input_image", {"messages": [ASKED, {"role": "tool", "content": [SCREENSHOT]}, ANSWERED]}),
    "as text": ("image", {"messages": json.dumps([ASKED | {"image": "0.png"}, ANSWERED])}),
}


@pytest.mark.parametrize(("key", "row"), STRAY.values(), ids=STRAY)
def test_media_under_an_unread_key_is_a_bad_row_unless_it_is_ignored(read, tmp_path, key, row):
    (tmp_path / "scan").write_bytes((tmp_path / "0.png").read_bytes())
    with pytest.raises(DataError, match=rf"rows.jsonl:1: .*'{key}'.*data.images=ignore"):
        read(row)
    assert len(read(row, images="ignore")) == 1


@pytest.mark.parametrize(
    "row",
    [
        {"messages": [ASKED | {"image": "0.png"}, ANSWERED], "images": ["0.png"]},
        {"messages": [SHOWN | {"image_path": "0.png"}, ANSWERED]},
        {"messages": [SHOWN | {"image": "./0.png"}, ANSWERED]},
        {"messages": [ASKED | {"content": [{"type": "image", "mime_type": "image/png"}, TEXT]}], "image": "0.png"},
    ],
    ids=["column", "part", "spelling", "slot"],
)
def test_an_image_that_is_read_may_be_mentioned_again(read, tmp_path, row):
    assert read(row)[0].messages[0].parts == [write_image(tmp_path, 0), "q"]


@pytest.mark.parametrize(
    "part",
    [{"type": "image"}, {"type": "image", "path": "gone"}, {"image": {"source": {"s3Location": {"uri": "s3://b/k"}}}}],
    ids=["slot", "missing", "bedrock"],
)
def test_any_image_part_of_a_replaced_prompt_is_a_bad_row(read, part):
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*'image'"):
        read(WHOLE | {"prompt": [ASKED | {"content": [part, TEXT]}]})


@pytest.mark.parametrize("part", [{"type": "video", "video": "a.mp4"}, {"type": "image", "image": ["1.png"]}])
def test_one_image_that_is_read_does_not_excuse_other_media(read, part):
    with pytest.raises(DataError, match=rf"rows.jsonl:1: .*'{part['type']}'"):
        read(WHOLE | {"prompt": [ASKED | {"content": [part, TEXT]}], "images": ["0.png"]})


def test_a_ranked_response_may_have_a_type(read):
    responses = [{"text": text, "rank": ord(text), "type": "video"} for text in "ab"]
    assert read({"prompt": "q", "responses": responses})[0].responses == ("a", "b")


def test_media_in_tool_calls_and_their_results_is_text(read):
    call = {"type": "tool_use", "name": "crop", "input": {"image": "0.png"}}
    result = {"role": "tool", "content": [{"text": "cropped", "image_url": "1.png"}]}
    spoken = ANSWERED | {"audio": {"id": "audio_7"}, "image": None}
    (row,) = read({"messages": [ASKED, ANSWERED | {"content": [call]}, result, spoken]})
    assert "0.png" in row.messages[1].text
    assert "1.png" in row.messages[2].text


def test_the_padding_of_parquet_is_no_media(tmp_path):
    image = write_image(tmp_path, 0)
    parts = [{"type": "image_url", "image_url": {"url": "0.png"}}, TEXT]
    asked = ASKED | {"content": parts, "image": {"bytes": b"", "path": ""}}
    pq.write_table(pa.Table.from_pylist([{"prompt": [asked]}]), tmp_path / "rows.parquet")
    data = DataConfig(path=str(tmp_path / "rows.parquet"), cache_dir=str(tmp_path / "cache"))
    ((_, row),) = parsed_rows(data, open_sources(data, data.path))
    assert row.prompt[0].parts == [image, "q"]


def test_the_text_of_an_image_part_is_not_dropped(read):
    def row(text):
        return {"messages": [ASKED | {"content": [{"type": "image", "path": "0.png", "text": text}]}, ANSWERED]}

    assert all(read(row(text)) for text in (None, "", "<image>"))
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*Which way"):
        read(row("Which way?"))


def test_a_cache_entry_with_ignored_keys_does_not_hide_them(tmp_path, tmp_path_factory):
    model = image_model(tmp_path_factory.getbasetemp(), "qwen3_vl")
    path = write_rows(tmp_path, STRAY["glm"][1], {"messages": [ASKED, ANSWERED]})
    options = {"cache_dir": str(tmp_path / "cache"), "on_bad_row": "skip", "validation_split_percentage": 0}
    found = [model.prepare("sft", path, images=images, **options) for images in ("ignore", "auto", "ignore")]
    assert [len(prepared.train) for prepared in found] == [2, 1, 2]


@pytest.mark.parametrize(
    "columns",
    [
        {"image_path": "0.png"},
        {"file_name": "elsewhere/0.jpg"},
        {"scans": '["a scan.png"]'},
        {"img_url": "https://example.org/7"},
    ],
    ids=lambda columns: next(iter(columns)),
)
def test_a_model_that_reads_images_gets_no_row_without_its_image(tmp_path, tmp_path_factory, columns):
    model = image_model(tmp_path_factory.getbasetemp(), "qwen3_vl")
    (tmp_path / "a scan.png").touch()
    path = write_rows(tmp_path, PAIR | {"note": "See a.png", "docker_image": "python:3.12"}, PAIR | columns)
    options = {"cache_dir": str(tmp_path / "cache"), "validation_split_percentage": 0}
    for stage in ("sft", "dpo", "prompts"):
        assert len(model.prepare(stage, path, images="ignore", **options).train) == 2
        with pytest.raises(DataError, match=rf"rows.jsonl:2: .*'{next(iter(columns))}'.*data.columns.images"):
            model.prepare(stage, path, **options)
    for_text = PreferenceDataConfig(path=str(path), **options)
    assert len(prepare_comparisons(for_text, model.tokenizer, "t", TEMPLATES["chatml"], print).train) == 2


def test_the_placeholders_of_a_grounding_row_are_a_bad_row(read):
    objects = {"objects": {"ref": ["dog"], "bbox": [[4, 8, 20, 28]]}, "images": ["0.png"]}
    for row in (QA | {"response": "<bbox>"}, {"messages": [ASKED | {"content": "Find <ref-object>."}, ANSWERED]}):
        with pytest.raises(DataError, match=r"rows.jsonl:1: .*<(bbox|ref-object)>"):
            read(row | objects)
        assert read(row)
    assert read(QA | {"response": "<bbox>4, 8, 20, 28</bbox>"} | objects)
