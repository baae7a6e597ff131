"""Images in the layouts of other tools, and as people save them."""

import base64
import http.server
import io
import json
import os
import threading
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from rlhf_cli.data.images import image_ref, load_image
from rlhf_cli.data.parse.messages import parse_prompt
from rlhf_cli.data.prepare.examples import parsed_rows
from rlhf_cli.data.prepare.prompts import open_row
from rlhf_cli.data.read import image_files, image_urls, known_images
from rlhf_cli.data.read.sources import open_sources
from rlhf_cli.data.rows import exact_prompt_columns, plain_prompt, prompt_value
from rlhf_cli.errors import DataError
from rlhf_cli.options.schema import DataConfig
from tests.support.image_data import chat, write_rows
from tests.support.image_families import drawn_image, write_image

QA = {"prompt": "q", "response": "a"}


@pytest.fixture
def images(tmp_path):
    return [write_image(tmp_path, seed) for seed in range(2)]


@pytest.fixture
def read(tmp_path):
    def read(*rows, path=None, **options):
        data = DataConfig(path=str(path or write_rows(tmp_path, *rows)), cache_dir=str(tmp_path / "cache"), **options)
        return [row for _, row in parsed_rows(data, open_sources(data, data.path), data.row_format)]

    return read


def asking(*parts):
    return {"messages": chat(list(parts), "a")}


def test_the_ways_to_give_an_image(read, images, tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "a b").mkdir()
    content = (tmp_path / "0.png").read_bytes()
    (tmp_path / "a b/plain").write_bytes(content)
    encoded = base64.b64encode(content).decode()
    uri = f"data:image/png;base64,{encoded}"
    cells = ["0.png", [" 0.png"], "~/0.png", (tmp_path / "a b/plain").as_uri(), "a b\\plain", '["0.png"]', uri, encoded]
    cells += [[{"image": "0.png", "max_pixels": 9}], {"bytes": None, "path": "0.png"}, ["0.png", None]]
    parts = [
        {"type": "image", "image": "0.png"},
        {"type": "image", "url": uri},
        {"type": "image_url", "image_url": {"url": uri, "detail": "low"}},
        {"type": "input_image", "image_url": uri},
        {"type": "image", "source": {"type": "base64", "media_type": "image/png", "data": encoded}},
        {"inlineData": {"mimeType": "image/png", "data": encoded}},
        {"image": {"format": "png", "source": {"bytes": encoded}}},
    ]
    rows = [{"messages": chat("q", "a"), ("image", "images", "Image")[n % 3]: cell} for n, cell in enumerate(cells)]
    rows += [asking(part, {"text": "q"}) for part in parts]
    rows.append(asking({"type": "image", "text": None, "index": 0}, "q") | {"images": ["0.png"]})
    rows.append({"messages": [{"role": "user", "content": "q", "images": [encoded]}, *chat("", "a")[1:]]})
    rows.append(asking({"text": "q", "image": uri}))
    found = read(*rows)
    assert [row.messages[0].parts for row in found] == [[images[0], "q"]] * len(rows)
    for row in found:
        path = Path(row.messages[0].images[0].image.path)
        assert path.is_absolute()
        assert path.read_bytes() == content
        assert encoded not in json.dumps([row.columns, row.columns.row])


def test_tables_datasets_and_other_folders(read, images, tmp_path):
    import datasets

    (tmp_path / "rows").mkdir()
    table = tmp_path / "rows/a.csv"
    table.write_text("Prompt;Response;Image\nq;a;1.png\nq;a;\n")
    features = {"prompt": datasets.Value("string"), "response": datasets.Value("string")}
    columns = {"prompt": ["q", "q"], "response": ["a", "a"], "images": [[str(tmp_path / "1.png")], []]}
    saved = datasets.Dataset.from_dict(columns, datasets.Features(features | {"images": [datasets.Image()]}))
    saved.save_to_disk(tmp_path / "saved")
    for found in (read(path=table, image_dir=str(tmp_path)), read(path=tmp_path / "saved")):
        assert [row.messages[0].parts for row in found] == [[images[1], "q"], ["q"]]


def test_placeholders_take_the_images_in_order(read, images):
    (row,) = read({"messages": chat("a<image>b", "<image>", "<image>", "c"), "images": ["1.png", "0.png"]})
    assert [message.parts for message in row.messages] == [["a", images[1], "b"], ["<image>"], [images[0]], ["c"]]


def test_other_columns_stay_as_they_are(read, images):
    path = images[0].path
    others = {"type": "image", "extra": {"image": path, "level": 2}, "image": path}
    (row,) = read(QA | others)
    assert (row.columns, row.columns.row) == (others, QA | others)


def test_a_written_prompt_reads_back_the_same(read, images):
    (row,) = read({"messages": chat("a<image>b", "c", "<image>d"), "images": ["1.png", "0.png"]})
    opened = open_row(row)
    for prompt, columns in ((row.messages, row.columns), (opened.messages, opened.columns)):
        exact = {"prompt": plain_prompt(prompt), **exact_prompt_columns(prompt, columns), **columns}
        for line in ({"prompt": prompt_value(prompt), **columns}, exact):
            assert read(line)[0].prompt == prompt
        assert parse_prompt(prompt_value(prompt), "prompt") == prompt
    (row,) = read(
        {"messages": chat("<image>a", "b", "<image>c", "d", "<image>e"), "images": ["0.png", "0.png", "1.png"]}
    )
    opened = open_row(row)
    assert read({"prompt": prompt_value(opened.messages), **opened.columns})[0].prompt == opened.messages


PART = {"type": "image", "path": "0.png"}
OTHER_PART = {"type": "image", "path": "1.png"}


@pytest.mark.parametrize(
    ("row", "problem"),
    [
        (QA | {"image": "none.png"}, "a missing image: .*none.png"),
        (QA | {"image": "rows.jsonl"}, "unknown format"),
        (QA | {"image": "page.eps"}, "unknown format"),
        (QA | {"image": "s3://bucket/0.png"}, "unsupported URL"),
        (QA | {"image": "data:image/png;base64,é"}, "corrupt"),
        (QA | {"images": ["0.png", 7]}, "not an image"),
        (QA | {"image": "0.png", "images": ["1.png"]}, "two columns"),
        (QA | {"prompt": "<image><image>", "image": "0.png"}, "differ in number: 1 .* but 2"),
        (QA | {"prompt": "<image>", "images": ["0.png", "1.png"]}, "differ in number: 2 .* but 1"),
        (asking({"type": "image"}), "differ in number: 0 .* but 1"),
        (asking(PART) | {"image": "1.png"}, "differ in number"),
        (asking({"type": "image", "index": 1}, {"type": "image"}) | {"images": ["0.png", "1.png"]}, "out of order"),
        (QA | {"response": "<image>", "image": "0.png"}, "in a response"),
        ({"messages": chat("q", [PART])}, "in a response"),
        ({"chosen": chat("q", "a", [PART], "b"), "rejected": chat("q", "c")}, "in a response"),
        ({"chosen": chat([PART], "a"), "rejected": chat([OTHER_PART], "b")}, "share no prompt"),
        ({"text": "t", "image": "0.png"}, "plain or labelled"),
        ({"text": "t", "label": 1, "image": "0.png"}, "plain or labelled"),
        (QA | {"videos": ["a.mp4"]}, "video is not supported"),
        (QA | {"audio": {"array": [0.0]}}, "audio is not supported"),
        (asking({"type": "video", "video": "a.mp4"}), "video and audio"),
    ],
)
def test_a_bad_row_is_named_and_can_be_skipped(read, images, tmp_path, row, problem):
    drawn_image(0).save(tmp_path / "page.eps")
    with pytest.raises(DataError, match=f"rows.jsonl:1: .*{problem}"):
        read(row)
    assert read(row, on_bad_row="skip") == []


def test_columns_that_hold_no_media_are_left_alone(read, images):
    others = {"image": "swebench/sweb.eval.x86_64.app:latest", "videos": [], "audio": "none"}
    (row,) = read(QA | {"prompt": "docker run <image>"} | others)
    assert (row.messages[0].parts, row.columns) == (["docker run <image>"], others)
    (row,) = read(QA | {"image": "0.png", "videos": ["a.mp4"]}, images="ignore")
    assert (row.messages[0].parts, row.columns["image"]) == (["q"], "0.png")


def test_a_mistyped_image_is_not_taken_for_other_text(read, images, monkeypatch):
    rows = [QA | {"image": name} for name in ("IMG_1", "0.png", "IMG_2")]
    with pytest.raises(DataError, match=r"rows.jsonl:1: a missing image: .*IMG_1"):
        read(*rows)
    monkeypatch.setattr("rlhf_cli.data.parse.images.LOOKAHEAD_ROWS", 1)
    with pytest.raises(DataError, match=r"rows.jsonl:3: a missing image: .*IMG_2"):
        read(*rows)
    with pytest.raises(DataError, match="a missing image"):
        read(QA | {"image": '["0.png"; "1.png"]'})
    for printed in ('["0.png",\xa0"1.png"]', "['0.png' '1.png']"):
        (row,) = read(QA | {"image": printed})
        assert len(row.messages[0].images) == 2


def test_the_pixel_limit_is_ours_alone(read, images, monkeypatch):
    monkeypatch.setattr(Image, "MAX_IMAGE_PIXELS", 10)
    (row,) = read(QA | {"image": "1.png"}, max_image_megapixels=512e-6)
    assert load_image(row.messages[0].images[0].image).size == (32, 16)
    with pytest.raises(DataError, match=r"1.png has 32 x 16 .* data.max_image_megapixels=0.0005"):
        read(QA | {"image": "1.png"}, max_image_megapixels=500e-6)


def saved(tmp_path, pixels, name, **options):
    pixels.save(tmp_path / name, **options)
    return np.asarray(load_image(image_ref(tmp_path / name)))


@pytest.mark.parametrize("name", ["a.png", "a.tiff", "a.webp"])
def test_exif_orientation_is_applied(tmp_path, name):
    stored = np.asarray(drawn_image(1))
    upright = [stored, stored[:, ::-1], stored[::-1, ::-1], stored[::-1]]
    upright += [stored.swapaxes(0, 1), np.rot90(stored, -1), stored[::-1, ::-1].swapaxes(0, 1), np.rot90(stored)]
    for orientation, expected in enumerate(upright, start=1):
        exif = Image.Exif()
        exif[0x0112] = orientation
        assert np.array_equal(saved(tmp_path, drawn_image(1), name, exif=exif, lossless=True), expected), orientation


def test_color_modes(tmp_path):
    def color(mode, value, name="a.png", **options):
        return saved(tmp_path, Image.new(mode, (8, 8), value), name, **options)[0, 0].tolist()

    assert color("RGBA", (255, 0, 0, 0)) == color("LA", (0, 0)) == color("1", 1) == [255] * 3
    assert color("RGBA", (0, 0, 255, 51)) == [204, 204, 255]
    assert color("P", (1, 2, 3)) == [1, 2, 3]
    assert color("P", (1, 2, 3), transparency=0) == color("I;16", 9, transparency=9) == [255] * 3
    assert color("L", 100) == color("I;16", 25700) == color("I;16B", 25700, "a.tiff") == [100] * 3
    assert color("F", 0.2, "a.tiff") == [51] * 3
    assert color("CMYK", (255, 0, 0, 0), "a.jpg") == [0, 255, 255]
    assert color("RGB", (255, 0, 0), "a.gif", save_all=True, append_images=[Image.new("RGB", (8, 8))]) == [255, 0, 0]
    assert color("RGB", (1, 2, 3), exif=b"Exif\0\0broken") == [1, 2, 3]


def test_an_unchanged_file_is_not_read_again(read, images, tmp_path, monkeypatch):
    hashed = []
    digest_of = image_files.digest_of
    monkeypatch.setattr(image_files, "digest_of", lambda content: hashed.append(content) or digest_of(content))
    monkeypatch.setattr(known_images, "SETTLED_SECONDS", 0)
    file = tmp_path / "a.bmp"
    drawn_image(0).save(file)

    def image():
        return read(QA | {"image": "a.bmp"})[0].messages[0].images[0].image

    assert image() == image() == image_ref(file)
    assert len(hashed) == 1
    before = file.stat()
    while file.stat().st_ctime_ns == before.st_ctime_ns:
        drawn_image(3).save(file)
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))
    assert file.stat().st_size == before.st_size
    assert image() == image_ref(file)
    (tmp_path / "cache/images/known.sqlite").write_text("not a database" * 100)
    assert image() == image_ref(file)


@pytest.fixture
def server():
    """The address of a local server that has /0.png, and the paths that were requested."""
    requested = []
    content = io.BytesIO()
    drawn_image(0).save(content, "PNG")

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            requested.append(self.path)
            self.send_response(200 if self.path.startswith("/0.png") else 404)
            self.end_headers()
            self.wfile.write(content.getvalue())

    with http.server.HTTPServer(("127.0.0.1", 0), Handler) as running:
        threading.Thread(target=running.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{running.server_port}", requested
        running.shutdown()


def test_urls_are_downloaded_once_and_only_on_request(read, images, server, monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    address, requested = server
    rows = [QA | {"image": f"{address}/{name}"} for name in ("0.png", "none.png?key=secret")]
    with pytest.raises(DataError, match=r"data.image_urls=true"):
        read(*rows, on_bad_row="skip")
    assert not requested
    for _ in range(2):
        (row,) = read(*rows, image_urls=True, on_bad_row="skip")
        assert image_ref(row.columns["image"]) == images[0]
    assert len(requested) == 2
    with pytest.raises(DataError, match=r"rows.jsonl:2: .*none.png: HTTP status 404"):
        read(*rows, image_urls=True)
    assert len(requested) == 3
    monkeypatch.setattr(image_urls, "MAX_BYTES", 10)
    with pytest.raises(DataError, match="larger than"):
        read(QA | {"image": f"{address}/0.png?again"}, image_urls=True)
