"""`--download` against a local Hub, and the check of an offline node's cache."""

import hashlib
import json
import shutil
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import unquote

import datasets
import pytest
from huggingface_hub import constants

from rlhf_cli.cli import main
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.launch import job
from rlhf_cli.models.tokenizer import load_tokenizer
from rlhf_cli.runs.hub_inputs import hub_inputs
from tests.support.data_tokenizers import byte_bpe

MAIN = "a" * 40
EARLIER = "b" * 40
SHARDS = ("model-1.safetensors", "model-2.safetensors")
NEEDED = {
    "config.json": "{}",
    "tokenizer.json": "{}",
    "chat_template.jinja": "{{ messages }}",
    "model.safetensors.index.json": json.dumps({"weight_map": dict(enumerate(SHARDS))}),
    **{name: name for name in SHARDS},
}
UNNEEDED = dict.fromkeys(["pytorch_model.bin", "consolidated.safetensors", "onnx/model.safetensors", "train.py"], "x")
CHAIN = ["chain", "sft", "evaluate", "conf=chain.yaml"]


class Hub(BaseHTTPRequestHandler):
    """Every repository of `org` has the same files."""

    def do_GET(self):
        path = unquote(self.path.partition("?")[0])
        files = NEEDED | UNNEEDED
        if "/org/" not in path:
            body = None
        elif "/resolve/" in path:
            body = files.get(path.split("/", 5)[5])
        elif "/tree/" in path:
            entries = [{"type": "file", "path": name, "size": len(text), "oid": "0"} for name, text in files.items()]
            body = json.dumps(entries)
        else:
            body = json.dumps({"id": "org/model", "sha": MAIN})
        content = (body or "").encode()
        self.send_response(404 if body is None else 200)
        self.send_header("Content-Length", str(len(content)))
        self.send_header("ETag", hashlib.sha1(content).hexdigest())
        self.send_header("X-Repo-Commit", EARLIER if EARLIER in path else MAIN)
        self.end_headers()
        if self.command == "GET":
            self.wfile.write(content)

    do_HEAD = do_GET

    def log_message(self, *args):
        pass


@pytest.fixture
def go_offline(tmp_path, monkeypatch):
    """A project with an empty cache and a local Hub. No stage or planner can start in it."""
    monkeypatch.chdir(tmp_path)
    Path("rows.jsonl").write_text('{"prompt": "1 + 1?", "response": "2"}\n')
    data = {"path": "rows.jsonl"}
    policies = {"policies": ["org/baseline", "out/sft"]}
    reward = {"sources": [{"path": "org/rm"}]}
    stages = {
        "sft": {"run_dir": "out/sft", "model": {"path": "org/base"}, "data": data},
        "evaluate": {"run_dir": "out/eval", "evaluate": policies, "data": data, "reward": reward},
        "export": {"run_dir": "out/gguf", "model": {"path": "out/sft"}, "export": {"llama_cpp": "llama.cpp"}},
    }
    Path("chain.yaml").write_text(json.dumps({"stages": stages}))
    monkeypatch.setattr(job, "run_job", lambda *_: pytest.fail("a stage has started"))
    monkeypatch.setattr("rlhf_cli.commands.chain.command._plan", lambda arguments: 0)
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        url = f"http://127.0.0.1:{server.server_port}"
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(constants, "ENDPOINT", url)
        monkeypatch.setattr(constants, "HUGGINGFACE_CO_URL_TEMPLATE", url + "/{repo_id}/resolve/{revision}/{filename}")
        monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "cache"))
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        yield lambda: monkeypatch.setattr(constants, "HF_HUB_OFFLINE", True)
        server.shutdown()


def snapshot(name, commit=MAIN):
    return Path("cache", f"models--org--{name}", "snapshots", commit)


def cached(name, commit=MAIN):
    return {str(path.relative_to(snapshot(name, commit))) for path in snapshot(name, commit).rglob("*")}


def write_adapter(folder):
    folder.mkdir()
    settings = {"base_model_name_or_path": "org/under", "revision": EARLIER, "task_type": "CAUSAL_LM"}
    (folder / "adapter_config.json").write_text(json.dumps(settings))


def test_an_offline_node_reads_the_same_named_templates(go_offline, monkeypatch):
    templates = {"default": "{{ messages }}", "tool_use": "{{ tools }}"}
    monkeypatch.setitem(NEEDED, "tokenizer.json", json.dumps(json.loads(byte_bpe().backend_tokenizer.to_str())))
    monkeypatch.setitem(NEEDED, "tokenizer_config.json", '{"tokenizer_class": "PreTrainedTokenizerFast"}')
    monkeypatch.setitem(NEEDED, "additional_chat_templates/tool_use.jinja", templates["tool_use"])
    assert main([*CHAIN, "--download"]) == 0
    assert load_tokenizer("org/other").chat_template == templates
    go_offline()
    tokenizer = load_tokenizer("org/base")
    assert (tokenizer.chat_template, tokenizer.name_or_path) == (templates, "org/base")


def test_a_chain_fetches_what_loading_needs_and_then_passes_offline(go_offline):
    assert main([*CHAIN, "--download"]) == 0
    assert [cached(name) for name in ("base", "baseline", "rm")] == [NEEDED.keys()] * 3
    assert not Path("out").exists()
    go_offline()
    assert main([*CHAIN, "--download", "--dry-run"]) == 0


@pytest.mark.parametrize(
    ("lost", "flags"),
    [(SHARDS[1], []), ("config.json", ["--dry-run"]), ("tokenizer.json", ["--download"]), ("chat_template.jinja", [])],
)
def test_offline_an_incomplete_model_of_a_later_stage_stops_the_first(go_offline, capsys, lost, flags):
    assert main([*CHAIN, "--download"]) == 0
    (snapshot("baseline") / lost).unlink()
    shutil.rmtree("cache/models--org--rm")
    go_offline()
    capsys.readouterr()
    assert main([*CHAIN, *flags]) == 2
    error = capsys.readouterr().err.partition("error")[2]
    assert all(part in error for part in ("evaluate.policies[0]: org/baseline", lost, "org/rm", "--download")), error
    assert "org/base " not in error


def test_a_cache_without_a_listing_needs_only_the_files_that_it_names(go_offline, tmp_path, monkeypatch):
    assert main([*CHAIN, "--download"]) == 0
    (snapshot("base") / "chat_template.jinja").unlink()
    copy = shutil.copytree("cache", tmp_path / "copy", ignore=shutil.ignore_patterns("trees"))
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(copy))
    go_offline()
    assert main([*CHAIN, "--dry-run"]) == 0
    (copy / snapshot("base").relative_to("cache") / SHARDS[0]).unlink()
    assert main(["sft", "conf=chain.yaml"]) == 2


def test_a_sweep_fetches_every_model_although_one_fails(go_offline, capsys):
    words = ["model.path=nobody/model,org/one,org/two", "model.tokenizer.path=org/words", "data.path=rows.jsonl"]
    assert main(["sft", "-m", *words, "--download"]) == 2
    assert "nobody/model" in capsys.readouterr().err.partition("error")[2]
    assert cached("one") == cached("two") == NEEDED.keys()
    assert cached("words") == NEEDED.keys() - set(SHARDS)


def test_an_adapter_gives_its_base_at_the_commit_of_its_training(go_offline, tmp_path):
    write_adapter(tmp_path / "adapter")
    assert main(["distill", "model.path=adapter", "distill.teacher=org/teacher", "--download"]) == 0
    assert cached("under", EARLIER) == cached("teacher") == NEEDED.keys()
    assert main(["merge-lora", "merge.adapter=adapter", "merge.base=org/copy", "--download"]) == 0
    assert cached("copy") == NEEDED.keys()


def test_local_inputs_need_no_download(go_offline, tmp_path):
    (tmp_path / "model").mkdir()
    go_offline()
    assert main(["sft", "model.path=model", "data.path=rows.jsonl", "--download"]) == 0
    assert not Path("cache").exists()


def test_a_resumed_run_keeps_its_commits(go_offline):
    config = compose_stage("sft", ["model.path=org/base", "data.path=org/rows"]).config
    found = dict(hub_inputs(config, {"commits": {"org/base@main": EARLIER}, "data": [{"commit": MAIN}]}))
    assert found["model.path"].revision == EARLIER
    assert found["data.path[0]"].hub_id.revision == MAIN


def test_datasets_are_loaded_as_the_run_would(go_offline, tmp_path, monkeypatch, capsys):
    (tmp_path / "model").mkdir()
    (tmp_path / "model/config.json").write_text("{}")
    words = ["sft", "model.path=model", "data.path=[org/rows:main,rows.jsonl]", "data.revision=v1"]
    words += ["data.eval_path=org/held", "data.eval_split=test", "eval.tax_path=org/tax"]
    loaded = []

    def load_dataset(name, config, split, revision=None):
        loaded.append((name, config, split, revision))
        return datasets.Dataset.from_dict({"text": ["a"]})

    with monkeypatch.context() as patch:
        patch.setattr(datasets, "load_dataset", load_dataset)
        assert main([*words, "--download"]) == 0
    expected = {("org/rows", "main", "train", "v1"), ("org/held", None, "test", None), ("org/tax", None, "train", None)}
    assert set(loaded) == expected
    go_offline()
    monkeypatch.setattr(datasets.config, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(datasets.config, "HF_DATASETS_CACHE", tmp_path / "datasets")
    capsys.readouterr()
    assert main([*words, "--dry-run"]) == 2
    assert capsys.readouterr().err.count("--download") == 3


@pytest.mark.parametrize("flags", [[], ["--dry-run"]])
def test_a_chain_tries_the_converter_on_the_vocabulary_of_its_first_model(go_offline, capsys, flags):
    Path("llama.cpp").mkdir()
    script = "import os, sys\nif os.path.isfile(sys.argv[1] + '/tokenizer.json'):\n    import absent_pieces\n"
    Path("llama.cpp/convert_hf_to_gguf.py").write_text(script)
    assert main(["chain", "sft", "export", "conf=chain.yaml", *flags]) == 2
    error = capsys.readouterr().err
    assert "stages.export.export.python" in error
    assert "absent_pieces" in error
    Path("llama.cpp/absent_pieces.py").touch()
    assert main(["chain", "sft", "export", "conf=chain.yaml", "--dry-run"]) == 0
