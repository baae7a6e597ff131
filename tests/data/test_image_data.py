"""From files with images to tokens, compared with the processors of transformers."""

import json
import pickle
import shutil
from functools import partial

import pytest
from PIL import Image

from rlhf_cli.data.images import image_ref
from rlhf_cli.data.prepare import parallel, workers
from rlhf_cli.data.prepare.images import TEXT_ONLY
from rlhf_cli.data.prepare.prompts import ToolsOfRow, prepare_prompts
from rlhf_cli.data.prepare.text import prepare_text
from rlhf_cli.data.render.builtin_templates import TEMPLATES
from rlhf_cli.data.render.images import WITHOUT_IMAGE
from rlhf_cli.errors import DataError, ModelError
from rlhf_cli.options.schema import DataConfig, PromptDataConfig
from tests.support.image_data import Model, chat, image_model, reference_ids, write_rows
from tests.support.image_families import IMAGE_FAMILIES, TEMPLATE, drawn_image, plain_processor, write_image
from tests.support.stage_cases import words, words_from


@pytest.fixture
def models(tmp_path_factory):
    return partial(image_model, tmp_path_factory.getbasetemp())


@pytest.fixture
def model(models):
    return models("qwen3_vl")


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "data").mkdir()
    return tmp_path / "data"


@pytest.fixture
def images(folder):
    return [write_image(folder, seed) for seed in range(3)]


@pytest.mark.parametrize("name", IMAGE_FAMILIES)
def test_tokens_equal_those_of_the_processor(models, folder, images, name):
    model = models(name)
    plain = plain_processor(model.folder, name)
    cases = [
        (chat("<image>What?", "Red"), [1]),
        (chat("No image", "Yes"), []),
        ([{"role": "system", "content": "Look."}, *chat("A\n<image> and <image><image>\nB", "Same")], [2, 0, 1]),
        (chat("One <image>", "Ok", "<image> two", "Fine"), [1, 2]),
    ]
    rows = [{"messages": messages, "images": [f"{seed}.png" for seed in seeds]} for messages, seeds in cases]
    path = write_rows(folder, *rows)
    train = model.prepare("sft", path).train
    prompts = model.prepare("prompts", path).train
    for number, (messages, seeds) in enumerate(cases):
        own = tuple(images[seed] for seed in seeds)
        ids, trained = train.row(number)
        assert ids.tolist() == reference_ids(plain, messages, own)
        responses = [message["content"] for message in messages if message["role"] == "assistant"]
        assert model.tokenizer.decode(ids[trained]) == "".join(text + model.tokenizer.eos_token for text in responses)
        assert prompts[number].token_ids.tolist() == reference_ids(
            plain, messages[:-1], own, add_generation_prompt=True
        )
        assert train.images_of(number) == prompts[number].images == own
        assert [image.path for image in train.images_of(number)] == [image.path for image in own]


@pytest.mark.parametrize("stage", ["rm", "dpo", "kto"])
def test_the_sides_of_a_pair_share_the_images_of_their_prompt(models, folder, images, stage):
    model = models("qwen3_vl")
    plain = plain_processor(model.folder, model.name)
    path = write_rows(
        folder,
        {"prompt": "Text", "chosen": "a", "rejected": "b", "images": None},
        {"prompt": "Which?", "chosen": "a", "rejected": "b", "images": ["0.png", "1.png"]},
        {"chosen": chat("See <image>", "a"), "rejected": chat("See <image>", "b"), "images": "2.png"},
    )
    train = model.prepare(stage, path).train
    assert list(train.images) == [(), tuple(images[:2]), (images[2],)]
    assert list(train.part(1, 3).images) == list(train.images)[1:]
    for group, question in enumerate(["Text", "<image><image>Which?", "See <image>"]):
        for sequence, response in zip(train.sequences(group), "ab", strict=True):
            ids = train.ids(sequence)
            assert ids.tolist() == reference_ids(plain, chat(question, response), train.images_of(group))
            assert model.processor.token_id not in ids[train.prompt_lengths[group] :]


def qa(image, prompt="Which?", response="a"):
    return {"prompt": prompt, "response": response, "image": image}


def test_split_images_have_the_tokens_of_the_processor(models, folder, images):
    model = Model(models("idefics3").folder, "idefics3", do_image_splitting=True)
    plain = plain_processor(model.folder, model.name)
    plain.image_processor.do_image_splitting = True
    messages = chat("a<image>b<image>", "c")
    found = model.prepare("sft", write_rows(folder, {"messages": messages, "images": ["1.png", "2.png"]}))
    ids = found.train.row(0).input_ids.tolist()
    assert ids == reference_ids(plain, messages, images[1:])
    assert (found.info[0]["images"], found.info[0]["image_tokens"]) == (2, ids.count(model.processor.token_id))
    assert found.info[0]["image_tokens"] > 2 * 4
    assert found.digest != models("idefics3").prepare("sft", folder / "rows.jsonl").digest


@pytest.mark.parametrize("name", ["idefics3", "qwen3_vl", "gemma4", "mistral3"])
def test_no_token_of_an_image_is_trained(models, folder, images, name):
    model = models(name)
    path = write_rows(folder, {"messages": chat("x<image>y<image><image>", "z"), "images": ["0.png", "1.png", "2.png"]})
    ids, trained = model.prepare("sft", path, loss_on="all").train.row(0)
    assert model.tokenizer.decode(ids[trained]) == f":xy{model.tokenizer.eos_token}a:z{model.tokenizer.eos_token}"


def test_a_sequence_per_turn_has_only_its_own_images(model, folder, images):
    template = folder / "last.jinja"
    last_differs = "{{ '!' if loop.last and message.role == 'assistant' }}{{ eos_token }}"
    template.write_text(
        TEMPLATE.replace("PLACEHOLDER", IMAGE_FAMILIES[model.name]["placeholder"]).replace(
            "{{ eos_token }}", last_differs
        )
    )
    path = write_rows(folder, {"messages": chat("<image>a", "b", "<image>c", "d"), "images": ["0.png", "1.png"]})
    train = model.prepare("sft", path, template=str(template)).train
    assert list(train.images) == [(images[0],), (images[0], images[1])]


@pytest.mark.parametrize("overlong", ["truncate", "split"])
def test_an_image_is_never_cut(model, folder, images, overlong):
    path = write_rows(folder, {"messages": chat("<image>a", "b", "<image>c", "dddd"), "images": ["0.png", "1.png"]})
    whole = model.prepare("sft", path).train.row(0).input_ids.tolist()
    second = len(whole) - 1 - whole[::-1].index(model.processor.token_id)
    train = model.prepare("sft", path, max_length=second, overlong=overlong).train
    assert list(train.images) == [(images[0],)]
    assert train.row(0).input_ids.tolist() == reference_ids(
        plain_processor(model.folder, model.name), chat("<image>a", "b"), images
    )
    train = model.prepare("sft", path, max_length=len(whole) - 1, overlong=overlong).train
    assert list(train.images) == [tuple(images[:2])]
    assert train.row(0).input_ids.tolist() == whole[:-1]


@pytest.mark.parametrize("stage", ["rm", "kto", "prompts"])
def test_a_prompt_whose_images_do_not_fit_is_dropped(model, folder, images, stage):
    pair = {"prompt": "q", "chosen": "a", "rejected": "b"}
    path = write_rows(folder, pair | {"images": ["1.png"] * 3}, pair)
    limit = {"max_prompt_length" if stage == "prompts" else "max_length": 12}
    found = model.prepare(stage, path, overlong="truncate", **limit)
    assert found.info[0]["dropped"] == {"overlong": 1}
    assert not (found.train[0].images if stage == "prompts" else found.train.images)


@pytest.mark.parametrize("stage", ["sft", "prompts"])
def test_rows_that_fail_in_tokenization_can_be_skipped(model, folder, images, stage):
    Image.new("RGB", (900, 4)).save(folder / "strip.png")
    (folder / "cut.png").write_bytes((folder / "1.png").read_bytes()[:-40])
    bad = [qa("strip.png"), qa("cut.png"), qa("0.png", "<|image_pad|>"), qa("0.png", "<|video_pad|>")]
    bad += [qa(None, "<|image_pad|>"), qa(None, "<image>")]
    path = write_rows(folder, *bad, qa("2.png"))
    with pytest.raises(DataError, match=r"rows.jsonl:1: .*strip.png \(900 x 4"):
        model.prepare(stage, path)
    assert model.prepare(stage, path, on_bad_row="skip").info[0]["dropped"] == {
        "an image that the processor rejects": 1,
        "a corrupt image": 1,
        "an image or video token in the text": 3,
        "a placeholder without an image": 1,
    }


def test_a_placeholder_without_images_is_a_bad_row_or_text(model, folder):
    path = write_rows(folder, qa("org/app:1.2", "Run <image>"), qa(None, "<|image_pad|>"), qa(None))
    assert model.prepare("sft", path, on_bad_row="skip").info[0]["dropped"] == {"an image mark without an image": 2}
    found = model.prepare("sft", path, strict_template=False)
    assert found.info[0]["template_notes"] == {WITHOUT_IMAGE: 2}
    assert not {"images", "image_tokens", "images_digest"} & found.info[0].keys()
    assert found.train.images is None
    for stage in ("sft", "prompts"):
        auto = model.prepare(stage, path, strict_template=False)
        ignored = model.prepare(stage, path, images="ignore", strict_template=False, cache_dir=str(folder / "other"))
        assert (auto.digest, auto.entry.name) == (ignored.digest, ignored.entry.name)


def test_paths_without_support_reject_images(model, folder, images):
    path = write_rows(folder, qa("0.png"))
    for template in ("chatml", "none"):
        with pytest.raises(ModelError, match=rf"rows.jsonl:1: .*template \({template}\)"):
            model.prepare("sft", path, template=template)
    with pytest.raises(DataError, match=r"data.images=ignore"):
        prepare_text(DataConfig(path=str(path)), model.tokenizer, "t", TEMPLATES["chatml"], print)
    data = PromptDataConfig(path=str(path))
    with pytest.raises(DataError, match=r"rows.jsonl:1: has images.*tools"):
        prepare_prompts(
            data, model.tokenizer, TEMPLATES["chatml"], print, ToolsOfRow(lambda *_: [], ""), model.processor
        )


def test_workers_give_the_same_rows(model, folder, images, monkeypatch):
    path = write_rows(folder, *(qa(f"{n % 3}.png" if n % 4 else None, response=str(n)) for n in range(12)))
    alone = model.prepare("sft", path, validation_split_percentage=25)
    monkeypatch.setattr(parallel, "CHUNK_SIZE", 1)
    monkeypatch.setattr(workers, "available_cores", lambda: 2)
    found = model.prepare("sft", path, validation_split_percentage=25, cache_dir=str(folder / "other"))
    assert found.train.input_ids.tolist() == alone.train.input_ids.tolist()
    assert [*found.train.images, *found.eval.images] == [(images[n % 3],) if n % 4 else () for n in range(12)]


# Identity


def test_one_question_with_two_images_is_two_rows(model, folder, images):
    shutil.copy(folder / "0.png", folder / "copy.png")
    path = write_rows(folder, qa("0.png"), qa("1.png"), qa("copy.png"))
    for stage in ("sft", "prompts"):
        assert model.prepare(stage, path, deduplicate=True).info[0]["dropped"] == {"duplicate": 1}
    rows = [qa(f"{n // 2}.png", response=str(n)) | {"label": bool(n % 2)} for n in range(6)]
    found = model.prepare("kto", write_rows(folder, *rows[::2], *rows[1::2]), validation_split_percentage=30)
    assert list(found.eval.images) == [(images[2],)] * 2


@pytest.mark.parametrize("stage", ["sft", "dpo", "prompts"])
def test_data_is_identified_by_its_images_and_not_by_their_place(model, folder, images, stage):
    parts = [{"role": "user", "content": [{"type": "image", "path": "1.png"}]}]
    sides = {"chosen": "a", "rejected": "b"}
    write_rows(folder, {"prompt": "q", "images": ["0.png"]} | sides, {"prompt": parts, "messages": parts} | sides)
    first = model.prepare(stage, folder / "rows.jsonl")
    moved = folder.rename(folder.with_name("moved"))
    second = model.prepare(stage, moved / "rows.jsonl")
    assert (second.digest, second.entry) == (first.digest, first.entry)
    (image,) = second.train[0].images if stage == "prompts" else second.train.images_of(0)
    assert image.path == str(moved / "0.png")
    drawn_image(3).save(moved / "0.png")  # the same size, so the same tokens
    edited = model.prepare(stage, moved / "rows.jsonl")
    assert edited.digest != first.digest
    assert edited.entry != first.entry


def test_an_entry_that_ignored_the_images_is_not_taken(model, folder, images):
    path = write_rows(folder, {"prompt": "q", "response": "a"}, qa("0.png"))
    ignored = model.prepare("sft", path, images="ignore")
    found = model.prepare("sft", path)
    assert ignored.train.images is None
    assert list(found.train.images) == [(), (images[0],)]
    assert found.digest != ignored.digest
    assert not (ignored.entry / TEXT_ONLY).exists()


def test_files_without_an_extension_are_read_once_they_are_there(model, folder, images):
    path = write_rows(folder, qa("IMG_1"))
    assert model.prepare("sft", path).train.images is None
    shutil.copy(folder / "1.png", folder / "IMG_1")
    assert list(model.prepare("sft", path).train.images) == [(images[1],)]


def test_deleted_extracted_files_are_restored(model, folder, images):
    import pyarrow.parquet

    rows = [qa({"bytes": (folder / "1.png").read_bytes(), "path": "gone.png"})]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), folder / "rows.parquet")
    first = model.prepare("sft", folder / "rows.parquet")
    shutil.rmtree(folder.parent / "cache/images")
    second = model.prepare("sft", folder / "rows.parquet")
    assert second.entry == first.entry
    assert image_ref(second.train.images_of(0)[0].path) == images[1]
    (prompt,) = pickle.loads(pickle.dumps(model.prepare("prompts", folder / "rows.parquet").train))
    assert json.loads(json.dumps([prompt.columns["image"], prompt.columns.row["image"]])) == [prompt.images[0].path] * 2


def test_a_run_does_not_resume_on_an_edited_image(run_on_ranks, model, folder, images):
    path = write_rows(folder, *(qa(f"{n % 3}.png") for n in range(8)))
    given = words(path, data__template="tokenizer", train__max_steps=1, train__save_every=1)
    case = {"stage": "sft", "run_dir": str(folder.parent / "run"), "words": words_from(model.folder, given)}
    run_on_ranks(1, "tests.support.rl_cases:run", **case)
    drawn_image(3).save(folder / "0.png")
    (error,) = run_on_ranks(1, "tests.support.rl_cases:run", **case, refused=True)
    assert f"the images of {path}" in error
