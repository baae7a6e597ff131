"""Reward functions, judges and scoring servers get the images of a prompt."""

import json
from unittest import mock

import numpy as np
import pytest
from PIL import Image

from rlhf_cli.data import images as image_files
from rlhf_cli.data.images import image_ref
from rlhf_cli.data.rows import Message, PlacedImage, RowColumns
from rlhf_cli.data.shown_images import data_uri
from rlhf_cli.errors import DataError, RunFailed
from rlhf_cli.options.schema import JudgeConfig, RewardConfig, build
from rlhf_cli.reward.judge.client import Judge, VerdictStore
from rlhf_cli.reward.judge.pairs import agreement_with_raters, compare_pairs, pair_of
from rlhf_cli.reward.rewards import open_rewards
from rlhf_cli.reward.source import ScoredText, group_indices
from tests.support.http_server import Server, decoded, sent_reds, verdict

RED = 200
BLUE = 10


def write_color(path, red):
    Image.new("RGB", (4, 2), (red, 0, 210 - red)).save(path)
    return image_ref(path)


@pytest.fixture
def red(tmp_path):
    return write_color(tmp_path / "red.png", RED)


@pytest.fixture
def blue(tmp_path):
    return write_color(tmp_path / "blue.png", BLUE)


def text(*images, response="4", row=None, **columns):
    """The images stand between "See" and "now"."""
    message = Message("user", "See now", images=tuple(PlacedImage(4, image) for image in images))
    return ScoredText((message,), response, RowColumns(columns, row), "rows.jsonl:1")


def opened(**source):
    return open_rewards(build(RewardConfig, {"sources": [source]}), None)


def function(tmp_path, code):
    path = tmp_path / "reward.py"
    path.write_text(f"def reds(images):\n    return sum(image.getpixel((0, 0))[0] for image in images)\n{code}\n")
    return opened(type="function", path=str(path), function="f")


@pytest.mark.parametrize(
    "code",
    [
        "def f(prompts, responses, images): return [reds(each) for each in images]",
        "def f(prompts, responses, **columns): return [reds(each) for each in columns['images']]",
        "def f(completions, images, **kwargs): return [reds(each) for each in images]",
        "def f(images, completions): return [reds(each) for each in images]",
        "def f(completions, prompts, **kwargs):\n"
        "    return [reds(p['image'] for p in prompt[0]['content'] if p['type'] == 'image') for prompt in prompts]",
        "def f(data_source, solution_str, ground_truth, extra_info, images): return reds(images)",
        "def f(solution_strs, images): return [reds(each) for each in images]",
        "def f(response, ground_truth, images): return reds(images)",
        "def f(queries, prompts, labels, images): return [reds(images[0])]",
    ],
)
def test_a_function_gets_each_responses_images_decoded_once(tmp_path, red, blue, code):
    rewards = function(tmp_path, code)
    rewards.expect_data((), has_images=True)
    rewards.check_columns([{}])
    with mock.patch.object(image_files, "image_bytes", wraps=image_files.image_bytes) as read:
        total = rewards.score([text(red), text(blue), text(red, blue), text()]).total
    assert total.tolist() == [RED, BLUE, RED + BLUE, 0]
    assert read.call_count == 2
    assert rewards.score([text()]).total.tolist() == [0]


def test_a_column_image_holds_one_image(tmp_path, red):
    code = "def f(completions, **kwargs): return [-1 if i is None else reds([i]) for i in kwargs['image']]"
    texts = [text(red, row={"image": red.path}), text(row={"image": None})]
    assert function(tmp_path, code).score(texts).total.tolist() == [RED, -1]


def test_without_images_in_the_data_it_is_an_ordinary_column(tmp_path):
    rewards = function(tmp_path, "def f(prompts, responses, images): return images")
    assert rewards.score([text(images=3)]).total.tolist() == [3]
    with pytest.raises(DataError, match="images"):
        rewards.check_columns([{}])


def test_sources_that_take_no_images_read_none(tmp_path, red):
    (tmp_path / "red.png").unlink()
    sources = [
        function(tmp_path, "def f(completions): return [float(c[0]['content'] == '4') for c in completions]"),
        opened(type="rouge"),
    ]
    for rewards in sources:
        assert rewards.score([text(red, answer="4"), text(red, response="5", answer="4")]).total.tolist() == [1, 0]


def test_groups_go_by_the_content_of_the_image(tmp_path, red, blue):
    copy = write_color(tmp_path / "copy.png", RED)
    assert group_indices([text(red), text(copy), text(blue)]) == [[0, 1], [2]]


@pytest.mark.parametrize(("name", "media_type"), [("a.png", "image/png"), ("a.jpg", "image/jpeg")])
def test_a_data_uri_has_the_upright_pixels_and_no_exif(tmp_path, name, media_type):
    stored = Image.new("RGB", (32, 16))
    stored.paste("white", (0, 0, 16, 16))
    exif = Image.Exif()
    exif[0x0112] = 6  # turn clockwise, so that the left half is on top
    exif[0x010F] = "camera"
    stored.save(tmp_path / name, exif=exif)
    uri = data_uri(image_ref(tmp_path / name))
    sent = decoded(uri)
    assert uri.startswith(f"data:{media_type};base64,")
    assert not sent.getexif()
    assert np.asarray(sent)[[0, -1], 8, 0].tolist() == pytest.approx([255, 0], abs=3)
    assert sent.size == (16, 32)


def test_a_judge_sees_the_images_and_its_verdicts_are_stored_by_their_content(tmp_path, red, blue):
    server = Server()
    server.answers = [lambda request: verdict(sent_reds(request)[0] / 100)]
    rewards = opened(type="judge", url=server.url, model="m", parallel=1)
    copy = write_color(tmp_path / "copy.png", RED)
    total = rewards.score([text(red), text(blue), text(copy), text(blue, red)]).total
    assert total.tolist() == pytest.approx([0.2, 0.01, 0.2, 0.01])
    assert [sent_reds(request) for request in server.asked] == [[RED], [BLUE], [BLUE, RED]]
    texts = [part.get("text") for part in server.asked[-1]["messages"][0]["content"]]
    assert texts[:4] == ["[image 1]:", None, "[image 2]:", None]
    assert "<request>\nSee [image 1] [image 2] now\n</request>" in texts[4]


def test_the_pairwise_judge_keeps_prompts_with_other_images_apart(red, blue):
    server = Server()
    server.answers = [verdict("C")]
    settings = JudgeConfig(url=server.url, model="m", parallel=1)
    pairs = [pair_of(text(image), text(image, response="5"), settings) for image in (red, red, red, blue)]
    compare_pairs(Judge(settings, "evaluate.judge"), pairs, VerdictStore(), lambda count: None)
    assert [sent_reds(request) for request in server.asked] == [[RED], [RED], [BLUE], [BLUE]]
    assert agreement_with_raters(pairs, np.array([1, 1, 1, 0.0]))["rate"] == 0.5


def test_a_scoring_server_gets_data_uris(red, blue):
    server = Server()
    rewards = opened(type="http", url=server.url)
    rewards.expect_data((), has_images=True)
    rewards.score([text(red, blue), text()])
    rewards.score([text()])
    first, second = server.asked
    assert [[decoded(uri).getpixel((0, 0))[0] for uri in uris] for uris in first["images"]] == [[RED, BLUE], []]
    assert second["images"] == [[]]


@pytest.mark.parametrize("source", [{"type": "http"}, {"type": "judge", "model": "m"}])
def test_images_can_be_withheld(red, source):
    server = Server()
    server.answers = [verdict(1) | {"rewards": [1]}]
    opened(url=server.url, images="ignore", **source).score([text(red)])
    assert "base64" not in json.dumps(server.asked)


@pytest.mark.parametrize("start", [0, len("data:image/png;base64,")])
def test_an_error_that_repeats_the_request_shows_no_base64(red, start):
    server = Server()
    server.answers = [lambda request: (422, f"bad input '{request['images'][0][0][start:]}' in images")]
    with pytest.raises(RunFailed, match=r"bad input .*' in images") as error:
        opened(type="http", url=server.url).score([text(red)])
    assert data_uri(red)[40:50] not in str(error.value)
