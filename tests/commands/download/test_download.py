"""`rlhf download` against a server on this machine that misbehaves on request."""

from __future__ import annotations

import contextlib
import gzip
import hashlib
import http.server
import io
import json
import os
import re
import resource
import shutil
import signal
import subprocess
import sys
import tarfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rlhf_cli.commands.download import command
from rlhf_cli.commands.download.transfer import HUB, address_of
from rlhf_cli.data.parse.formats import detect_format, parse_row
from rlhf_cli.data.read.sources import open_source
from rlhf_cli.data.rows import LabelledRow, Row
from rlhf_cli.options.schema import SourceConfig
from tests.support import ROOT
from tests.support.tables import read_rows

DATA = ROOT / "data"
TEXT = b"".join(b"line %d of a text that is long enough to be cut\n" % number for number in range(2000))  # 105 kB
ROWS = b'{"sample": "O happy dagger!", "sentiment": "sad"}\n'
FAST = ("--wait", "0.01")


def sha256(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()


class Place(http.server.ThreadingHTTPServer):
    """A directory `root` for the data, a catalogue with a data set of two files, `plays`, and a server that has them.

    files: what it has, by path; asked: path and first byte of each request. faults: what to do wrong, one for each
    request for the plays: "busy", "moved", "no ranges", "other range", "slow", "hang" after 40,000 bytes, or so many
    bytes before the connection is cut.
    """

    def __init__(self, folder: Path):
        super().__init__(("127.0.0.1", 0), Handler)
        threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.01}, daemon=True).start()
        self.address = f"http://127.0.0.1:{self.server_port}"
        self.files = {"/a/plays.txt": TEXT, "/a/labels.jsonl": ROWS}
        self.faults, self.asked = list[Any](), list[tuple[str, int]]()
        self.root, self.catalogue = folder / "data", folder / "catalogue.json"
        self.plays, self.originals = self.root / "plays", self.root / ".originals"
        self.options = ["--to", str(self.root), "--catalogue", str(self.catalogue)]
        self.offer({"plays.txt": sha256(TEXT), "labels.jsonl": sha256(ROWS)})

    def offer(self, hashes: dict[str, str | None], converter: str = "copy", disk_mb: float = 1, **files: Any) -> None:
        """Write the catalogue. hashes: of each original; files: role -> originals, each its own for converter=copy."""
        sizes = {sha256(content): len(content) for content in self.files.values()}
        originals = {
            name: {"url": f"https://upstream.example/a/{name}", "sha256": digest, "bytes": sizes.get(str(digest))}
            for name, digest in hashes.items()
        }
        entry = {
            "about": "plays and labels", "licence": "none", "homepage": "https://upstream.example", "download_mb": 1,
            "disk_mb": disk_mb, "converter": converter, "files": files or {name: [name] for name in hashes},
        }  # fmt: skip
        self.catalogue.write_text(json.dumps({"originals": originals, "data_sets": {"plays": entry}}), encoding="utf-8")

    def call(self, *words: str, code: int = 0, offline: bool = False) -> tuple[str, str]:
        """What the command writes to its two streams, when it ends with that exit code."""
        out, err = io.StringIO(), io.StringIO()
        with (
            contextlib.redirect_stdout(out),
            contextlib.redirect_stderr(err),
            mock.patch.dict(os.environ, {"RLHF_MIRROR": self.address, "no_proxy": "*"}),
            mock.patch("huggingface_hub.constants.HF_HUB_OFFLINE", offline),
        ):
            assert command.main([*self.options, *words]) == code, err.getvalue()
        return out.getvalue(), err.getvalue()

    def start(self, **options: Any) -> subprocess.Popen[str]:
        """The command in a process of its own, as a user calls it for the plays."""
        # a proxy of the machine must not see these requests
        env = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
        env |= {"RLHF_MIRROR": self.address}
        return subprocess.Popen(
            [sys.executable, "-m", "rlhf_cli", "download", *self.options, "plays"], env=env, stdout=subprocess.PIPE,
            stderr=subprocess.PIPE, text=True, start_new_session=True, **options,
        )  # fmt: skip


class Handler(http.server.BaseHTTPRequestHandler):
    server: Place

    def do_GET(self) -> None:
        start = int((re.match(r"bytes=(\d+)-", self.headers.get("Range", "")) or [0, 0])[1])
        self.server.asked.append((self.path, start))
        fault = self.server.faults.pop(0) if self.server.faults and "plays" in self.path else None
        content = self.server.files.get(self.path)
        if content is None or fault == "busy":
            return self.send_error(503 if content else 404)
        if fault == "moved":
            self.send_response(302)
            self.send_header("Location", self.path)
            return self.end_headers()
        start = 0 if fault == "no ranges" else start // 2 if fault == "other range" else start
        status = 416 if start >= len(content) else 206 if start else 200
        self.send_response(status)
        if start:
            span = "*" if status == 416 else f"{start}-{len(content) - 1}"
            self.send_header("Content-Range", f"bytes {span}/{len(content)}")
        self.send_header("Content-Length", str(max(0, len(content) - start)))
        self.end_headers()
        time.sleep(0.5 * (fault == "slow"))
        length = 40_000 if fault == "hang" else fault if isinstance(fault, int) else len(content)
        self.wfile.write(content[start : start + length])
        if fault == "hang":
            time.sleep(30)
        return None

    def log_message(self, format: str, *args: Any) -> None:
        """Not on the terminal."""


@pytest.fixture
def place(tmp_path: Path) -> Iterator[Place]:
    with Place(tmp_path) as place:
        yield place
        place.shutdown()


# --- what a user sees


def test_download_then_already_there_then_made_again(place: Place) -> None:
    labels, notes = place.plays / "labels.jsonl", place.plays / "notes.txt"
    assert f"{place.plays}/plays.txt: 2,000 lines" in place.call("plays")[0]
    assert (place.plays / "plays.txt").read_bytes() == TEXT
    made = json.loads((place.plays / ".downloaded.json").read_text())["files"]
    assert made["labels.jsonl"] == {"rows": 1, "left_out": {}, "bytes": len(ROWS), "sha256": sha256(ROWS)}
    notes.write_text("mine")  # does not matter
    assert place.call("plays")[0] == f"{place.plays}: already there\n"
    assert len(place.asked) == 2
    assert re.search(r"^plays  there +1 MB, +1 on disk  plays and labels$", place.call("--list")[0], re.MULTILINE)
    labels.write_bytes(ROWS * 2)  # is not replaced, and not called whole
    assert "cannot be replaced: labels.jsonl, notes.txt changed" in place.call("plays", code=1)[1]
    assert labels.read_bytes() == ROWS * 2
    # The catalogue names a newer file, and nothing of the user's is in the way.
    labels.write_bytes(ROWS)
    notes.unlink()
    place.files["/a/labels.jsonl"] = ROWS * 3
    place.offer({"plays.txt": sha256(TEXT), "labels.jsonl": sha256(ROWS * 3)})
    place.call("plays")
    assert labels.read_bytes() == ROWS * 3
    assert [path for path, _ in place.asked].count("/a/plays.txt") == 1
    assert sorted(f.name for f in place.root.iterdir()) == [".locks", ".originals", "plays"]


# --- what is refused, and that it leaves nothing half made

WRONG = TEXT.replace(b"line 7 ", b"line 8 ")


def own_directory(place: Place) -> None:
    place.plays.mkdir(parents=True)
    (place.plays / "mine.txt").write_text("mine")


def changes_upstream(place: Place) -> None:
    """The first download sets the checksum where none is known."""
    place.offer({"plays.txt": None, "labels.jsonl": sha256(ROWS)})
    assert f"sha256 {sha256(TEXT)}" in place.call("plays")[1]
    assert place.call("plays")[0].endswith("already there\n")
    (place.originals / "plays.txt").unlink()
    place.plays.rename(place.root / "kept")
    place.files["/a/plays.txt"] = WRONG


@pytest.mark.parametrize(
    ("change", "words", "code", "message"),
    [
        (str, "play", 2, "error: unknown dataset play; available: plays"),
        (lambda p: setattr(p, "address", "mirror.example"), "plays", 2, "RLHF_MIRROR: 'mirror.example' is not a URL"),
        (lambda p: setattr(p, "address", "http://127.0.0.1:1"), "plays --wait 0.01 --retries 1", 1,
         "[Errno 111] Connection refused, 2 times in a row"),
        (own_directory, "plays", 1, "was not downloaded by rlhf"),
        (lambda p: p.files.clear(), "plays", 1, "/a/plays.txt returned 404"),
        (lambda p: p.files.update({"/a/plays.txt": WRONG}), "plays", 1,
         f"expected sha256 {sha256(TEXT)}\n  found sha256    {sha256(WRONG)}"),
        # a pointer, not the file: refused before it is fetched
        (lambda p: p.files.update({"/a/plays.txt": b"version https://git-lfs.github.com/spec/v1\n"}), "plays", 1,
         f"expected {len(TEXT)} bytes"),
        (changes_upstream, "plays", 1, "if the publisher has changed it"),
        (lambda p: p.offer({"plays.txt": sha256(TEXT)}, disk_mb=1e12), "plays", 1, "needs about 1,000,000,000,000 MB"),
        (lambda p: p.catalogue.write_text('{"originals": {"a": {"url": "https://x.example/a"}}, "data_sets": {}}'),
         "plays", 2, "not a valid catalogue (KeyError('sha256'))"),
        (lambda p: p.offer({"../plays.txt": None}), "plays", 2, "'../plays.txt' leads out of the data directory"),
    ],
)  # fmt: skip
def test_refusals(place: Place, change: Any, words: str, code: int, message: str) -> None:
    change(place)
    before = list(place.plays.glob("*"))
    assert message in place.call(*words.split(), code=code)[1]
    assert (list(place.plays.glob("*")), list(place.originals.glob("*.part"))) == (before, [])


# --- faults of the network, of the disk; signals


@pytest.mark.parametrize(
    ("faults", "part", "starts", "message"),
    [
        ([30_000, "busy", 30_000], b"", [0, 30_000, 30_000, 60_000], "503 Service Unavailable; tr"),
        ([30_000, "no ranges"], b"", [0, 30_000], "trying again"),
        ([30_000, "other range"], b"", [0, 30_000, 0], "cannot continue"),
        ([30_000, "moved"], b"", [0, 30_000, 30_000], "trying again"),
        # what an earlier call left: a wrong beginning, too much
        ([], b"x" * 5000, [5000, 0], "wrong checksum after resuming"),
        ([], TEXT + b"x", [len(TEXT) + 1, 0], "cannot continue"),
    ],
)
def test_a_download_goes_on_after_a_fault(
    place: Place, faults: list[Any], part: bytes, starts: list[int], message: str
) -> None:
    place.faults = list(faults)
    if part:
        place.originals.mkdir(parents=True)
        (place.originals / "plays.txt.part").write_bytes(part)
    assert message in place.call("plays", *FAST)[1]
    assert (place.plays / "plays.txt").read_bytes() == TEXT
    assert starts == [start for asked, start in place.asked if asked == "/a/plays.txt"]


def test_it_gives_up_without_progress_and_keeps_what_came(place: Place) -> None:
    place.faults = [30_000, "busy", "busy", "busy"]
    told = place.call("plays", *FAST, "--retries", "2", code=1)[1]
    assert "returned 503 Service Unavailable, 3 times in a row" in told
    assert "partial download" in told
    assert not place.plays.exists()
    place.call("plays")
    assert place.asked[-2:] == [("/a/plays.txt", 30_000), ("/a/labels.jsonl", 0)]


@pytest.mark.parametrize("fault", ["busy", 0])
def test_no_partial_download_is_mentioned_if_nothing_came(place: Place, fault: Any) -> None:
    place.faults = [fault]
    assert "partial" not in place.call("plays", "--retries", "0", code=1)[1]


def test_offline_no_file_of_the_hub_is_requested(place: Place) -> None:
    place.catalogue.write_text(place.catalogue.read_text().replace("upstream.example/a/plays", f"{HUB}/a/plays"))
    told = place.call("plays", code=2, offline=True)[1]
    assert "HF_HUB_OFFLINE" in told
    assert str(place.originals / "plays.txt") in told
    assert place.asked == []
    (place.originals / "plays.txt").write_bytes(TEXT)
    place.call("plays", offline=True)
    assert place.asked == [("/a/labels.jsonl", 0)], "it is not on the Hub"


def test_a_damaged_original_is_fetched_again(place: Place) -> None:
    place.call("plays")
    place.plays.rename(place.root / "old")
    (place.originals / "plays.txt").write_bytes(TEXT[:-1])
    assert "plays.txt is corrupt" in place.call("plays")[1]
    assert (place.plays / "plays.txt").read_bytes() == TEXT


def test_addresses(place: Place) -> None:
    hub, other = "https://huggingface.co/a/plays", "https://upstream.example/a/plays"
    for variables, addresses in [
        ({}, [hub, other]),
        ({"HF_ENDPOINT": "http://near/"}, ["http://near/a/plays", other]),  # is for the hub only
        ({"HF_ENDPOINT": "http://near", "RLHF_MIRROR": "http://m/copies/"}, ["http://m/copies/a/plays"] * 2),
    ]:
        assert [address_of(url, variables) for url in (hub, other)] == addresses


def test_space_that_ends_on_the_way(place: Place) -> None:
    limit = lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (40_000, 40_000))
    process = place.start(preexec_fn=limit)
    assert "File too large" in process.communicate(timeout=60)[1]
    assert process.returncode == 1
    assert not place.plays.exists()
    assert (place.originals / "plays.txt.part").read_bytes() == TEXT[:40_000]


@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL], ids=["Ctrl-C", "killed"])
def test_stopped_and_started_again(place: Place, how: signal.Signals) -> None:
    place.faults = ["hang"]
    process, part = place.start(), place.originals / "plays.txt.part"
    while not part.exists() or part.stat().st_size < 40_000:
        time.sleep(0.01)
    os.killpg(process.pid, how)
    _, err = process.communicate(timeout=20)
    if how == signal.SIGINT:
        assert process.returncode == 130
        assert "same command to resume" in err
    place.call("plays")
    assert place.asked[1] == ("/a/plays.txt", 40_000)
    assert (place.plays / "plays.txt").read_bytes() == TEXT


def test_two_at_once_share_the_work(place: Place) -> None:
    place.faults = ["slow"]
    processes = [place.start() for _ in range(2)]
    texts = [process.communicate(timeout=60) for process in processes]
    assert [process.returncode for process in processes] == [0, 0], texts
    assert sorted(path for path, _ in place.asked) == ["/a/labels.jsonl", "/a/plays.txt"]
    assert sorted("already there" in out for out, _ in texts) == [False, True]


# --- what becomes of the originals


def dialogue(*turns: str) -> str:
    return "".join(f"\n\n{'Assistant' if i % 2 else 'Human'}: {turn}" for i, turn in enumerate(turns))


def pair(question: str, good: str, bad: str) -> dict[str, str]:
    return {"chosen": dialogue(question, good), "rejected": dialogue(question, bad)}


def packed(*rows: dict[str, str]) -> bytes:
    return gzip.compress("".join(json.dumps(row) + "\n" for row in rows).encode())


def convert(place: Place, converter: str, code: int = 0, **files: dict[str, bytes]) -> tuple[str, str]:
    """Serve files (role -> name -> content) as the data set, and download it."""
    contents = {name: content for role in files.values() for name, content in role.items()}
    place.files = {f"/a/{name}": content for name, content in contents.items()}
    hashes = {name: sha256(content) for name, content in contents.items()}
    place.offer(hashes, converter, **{role: list(named) for role, named in files.items()})
    return place.call("plays", code=code)


def read(path: Path) -> tuple[str, list[Any], list[Any]]:
    """(format, rows, what is made of them) of a directory or file as the stages read it."""
    rows = [row for row in read_rows(open_source(SourceConfig(), str(path)), {}) if isinstance(row, Row)]
    form = detect_format(rows[0])
    return form, [row.values for row in rows], [parse_row(row, form) for row in rows]


def test_hh(place: Place) -> None:
    harmless = [pair(f"Is {i} safe?", "Yes.", "No.") for i in range(6)]
    helpful = [pair(f"What is {i}?", "A number — ’tis.", "") for i in range(2)]
    longer = {
        "chosen": dialogue("Hello", "Hi", "Name a prime.", "Seven."),
        "rejected": dialogue("Hello", "Hi", "Name a prime.", "Nine.", "Really?", "No."),
    }
    apart = {"chosen": dialogue("One?", "1"), "rejected": dialogue("Two?", "2")}  # differ before anybody answers
    again = harmless[3] | {"rejected": dialogue("Is 3 safe?", "Perhaps.")}
    train = {"harmless.gz": packed(*harmless, apart), "helpful.gz": packed(*helpful, harmless[0], longer)}
    told, _ = convert(place, "hh", train=train, eval={"test.gz": packed(harmless[3], again)})
    # of n rows the k-th stands at (k - 1/2) / n: harmless at .07 .21 .36 .50 .64 .79 .93 (`apart`), helpful at .125
    # .375 .625 .875
    expected = [harmless[0], helpful[0], *harmless[1:3], helpful[1], harmless[3], harmless[0], *harmless[4:], longer]
    form, rows, pairs = read(place.plays / "rm")
    assert (form, rows) == ("hh", expected)
    assert read(place.plays / "sft")[:2] == ("hh", [{"text": row["chosen"]} for row in expected])
    # each prompt once (harmless[0] is there twice), none of the held-out ones (harmless[3]), cut as `rlhf rm` cuts it
    prompts = [row.prompt for row in read(place.plays / "rlhf")[2]]
    assert prompts == [pairs[i].prompt for i in (0, 1, 2, 3, 4, 7, 8, 9)]
    assert [len(read(place.plays / stage / "eval")[1]) for stage in ("rm", "rlhf")] == [2, 1]
    assert f"{place.plays}/rm/train.jsonl: 10 rows, 1 skipped: no common prompt" in told
    assert "rlhf/train.jsonl: 8 rows, 1 skipped: no common prompt, 2 skipped: prompt known already" in told


def test_lmflow_hh_keeps_the_publishers_split(place: Place) -> None:
    def parquet(question: str) -> bytes:
        prompt = dialogue("Hello", "Hi", question) + "\n\nAssistant:"
        row = {"prompt": prompt, "response": " Seven.", "chosen": " Seven.", "rejected": " Nine."}
        file = io.BytesIO()
        pq.write_table(pa.Table.from_pylist([row]), file)
        return file.getvalue()

    entry = command.read_catalogue(DATA / "catalogue.json")["lmflow_hh"]
    questions = {"dahoas_hh/train.parquet": "Name a prime.", "dahoas_hh/test.parquet": "What follows six?"}
    files = {name: {source.name: parquet(questions[source.name])} for name, (source,) in entry.files.items()}
    printed, _ = convert(place, entry.converter, **files)
    assert f"{place.plays}/eval/eval.parquet: copied" in printed
    for folder, question in (place.plays, "Name a prime."), (place.plays / "eval", "What follows six?"):
        (row,) = read_rows(open_source(SourceConfig(), str(folder)), {})
        parsed = parse_row(row, "hh")  # `response` beside the pair makes the format ambiguous
        assert [message.content for message in parsed.prompt] == ["Hello", "Hi", question]
        assert [side[0].content for side in (parsed.chosen, parsed.rejected)] == ["Seven.", "Nine."]
    assert place.call("plays")[0].endswith("already there\n")


def test_imdb(place: Place) -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w:gz") as tar:
        for name, text in {
            "train/neg/1_2.txt": "Dull.<br />Very.", "train/neg/0_1.txt": "Bad", "train/pos/0_9.txt": "Fine\n film",
            "train/pos/10_9.txt": "Best", "train/pos/2_9.txt": "Good", "train/unsup/0_0.txt": "No label",
            "test/pos/0_8.txt": "Nice", "test/neg/0_3.txt": "Not nice", "train/pos/../x_1.txt": "no review",
        }.items():  # fmt: skip
            info = tarfile.TarInfo(f"aclImdb/{name}")
            info.size = len(text)
            tar.addfile(info, io.BytesIO(text.encode()))
    convert(place, "imdb", archive={"aclImdb.tar.gz": archive.getvalue()})
    # positive at 1/6 3/6 5/6, negative at 1/4 3/4
    assert [(row.text, row.label) for row in read(place.plays / "rm")[2] if isinstance(row, LabelledRow)] == [
        ("Fine\n film", "positive"), ("Bad", "negative"), ("Good", "positive"), ("Dull.<br />Very.", "negative"),
        ("Best", "positive"),
    ]  # fmt: skip
    assert (place.plays / "rlhf/train.txt").read_text() == "Fine film\nBad\nGood\nDull.<br />Very.\nBest\n"
    assert (place.plays / "rlhf/eval/eval.txt").read_text() == "Nice\nNot nice\n"
    assert not (place.root / "x_1.txt").exists()


def test_sentences(place: Place) -> None:
    def packed(**files: str) -> dict[str, bytes]:
        archive = io.BytesIO()
        with tarfile.open(fileobj=archive, mode="w:gz") as tar:
            for name, text in files.items():
                info = tarfile.TarInfo(f"hutto_ICWSM_2014/{name}Snippets_GroundTruth.txt")
                info.size = len(text.encode())
                tar.addfile(info, io.BytesIO(text.encode()))
        return {f"{len(files)}.tar.gz": archive.getvalue()}

    film = "1\t2.5\tA fine café.\r\n2\t-1\tDull\r\n"
    assert "nytEditorialSnippets" in convert(place, "sentences", code=1, archive=packed(movieReview=film))[1]
    archive = packed(movieReview=film, nytEditorial="1_1\t0\tTaxes rise.", amazonReview="1_1\t0\tit works.")
    convert(place, "sentences", archive=archive)
    assert read(place.plays / "film.jsonl")[1] == [{"text": "A fine café."}, {"text": "Dull"}]
    assert read(place.plays / "editorials.jsonl")[1] == [{"text": "Taxes rise."}]
    assert len(read(place.plays)[1]) == 4, "the directory does not include rated/"

    shutil.rmtree(place.plays / "rated")  # as version 1 of the converter left it
    receipt = json.loads((place.plays / ".downloaded.json").read_text())
    files = {name: entry for name, entry in receipt["files"].items() if "/" not in name}
    (place.plays / ".downloaded.json").write_text(json.dumps(receipt | {"converter": ["sentences", 1], "files": files}))
    convert(place, "sentences", archive=archive)
    rated = list(map(json.loads, (place.plays / "rated/film.jsonl").read_bytes().splitlines()))
    assert rated == [{"text": "A fine café.", "rating": 2.5}, {"text": "Dull", "rating": -1}]


def test_tldr_and_alpaca(place: Place) -> None:
    post = {"id": "t3_1", "subreddit": "tea", "title": "Hot", "post": "I spilt\nit.", "summary": "Spilt tea."}
    line = (json.dumps(post) + "\n").encode()
    told = convert(place, "tldr", code=1, train={"a": b'{"prompt": "p", "label": "l"}\n'}, eval={"b": line})[1]
    assert ".originals/a:1: expected an object with the string field 'subreddit', got {\"prompt\"" in told
    assert sorted(f.name for f in place.root.iterdir()) == [".locks", ".originals"], "nothing half made"
    convert(place, "tldr", train={"plays": line * 3}, eval={"b": line})  # an original may have the name of its data set
    prompt = "SUBREDDIT: r/tea\n\nTITLE: Hot\n\nPOST: I spilt\nit.\n\nTL;DR:"
    assert read(place.plays)[:2] == ("text2text", [{"prompt": prompt, "response": " Spilt tea."}] * 3)
    place.plays.rename(place.root / "tldr")
    instances = [{"instruction": "Add.", "input": f"{i}, 2", "output": str(i + 2)} for i in range(3)]
    convert(place, "alpaca", train={"d": json.dumps(instances, indent=4).encode()})
    assert read(place.plays)[:2] == ("text2text", instances)


def test_the_catalogue_in_the_tree_is_read_and_pinned(place: Place) -> None:
    catalogue = json.loads((DATA / "catalogue.json").read_text())
    files = [names for entry in catalogue["data_sets"].values() for names in entry["files"].values()]
    assert {name for names in files for name in names} == set(catalogue["originals"])
    for name, entry in catalogue["originals"].items():
        # at a commit, or a file of which the hash is known
        pinned = re.match(r"https://.*/[0-9a-f]{40}/", entry["url"]) or re.fullmatch("[0-9a-f]{64}", entry["sha256"])
        assert pinned, name
    listed = place.call("--list", "--catalogue", str(DATA / "catalogue.json"))[0]
    assert {"hh_rlhf", "full_hh_rlhf", "lmflow_hh", "shakespeare", "alpaca", "imdb", "tldr"} <= set(listed.split())
