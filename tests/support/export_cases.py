"""Policies to export, and stand-ins for llama.cpp and the Hub."""

from __future__ import annotations

import base64
import io
import json
import shutil
import struct
import sys
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs

import torch
from PIL import Image
from tokenizers import processors
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer
from transformers.models.auto.image_processing_auto import AutoImageProcessor

from rlhf_cli.models.load import new_model
from tests.support.reward_models import write_run
from tests.support.tiny_models import noisy, tiny_config, tiny_tokenizer

TURNS = (
    "{% for m in messages %}<|{{ m.role }}|>\n{{ m.content }}<|stop|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|assistant|>\n{% endif %}"
)
DEFAULT_SYSTEM = "{% if messages[0].role != 'system' %}<|system|>\nBe kind.<|stop|>\n{% endif %}"
MARKER = "<__media__>"
# What llama.cpp makes of an image for the tiny Idefics3: one tile, and then the overview.
TILES = "{0}<row_1_col_1>{1}\n\n{0}<global-img>{1}{0}".format("<fake_token_around_image>", "<image>" * 4)


def write_policy(run_dir, jinja=DEFAULT_SYSTEM + TURNS, adds_bos=False, template="tokenizer", dtype=None, **options):
    """A finished run with a tiny model. options: the template options in its manifest."""
    tokenizer = tiny_tokenizer("bpe")
    tokenizer.add_special_tokens({"bos_token": "<s>"})
    tokenizer.add_tokens(["<|stop|>"], special_tokens=True)
    if adds_bos:
        start = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", tokenizer.bos_token_id)])
        tokenizer.backend_tokenizer.post_processor = start
    tokenizer.chat_template = jinja
    config = tiny_config(tie=True)
    config.vocab_size = len(tokenizer)
    config.max_position_embeddings = 256  # less than the longest probe conversation
    noisy(new_model(config, torch.float32, 0), scale=0.3).to(dtype).save_pretrained(run_dir / "model")
    tokenizer.save_pretrained(run_dir / "model")
    options = {"add_special_tokens": template != "tokenizer"} | options
    return write_run(run_dir, "policy", "causal_lm", stage="sft", template=template, template_options=options)


@contextmanager
def json_server(respond):
    """Serve respond(path, headers, body) -> (status, JSON value) on loopback. Yields the port."""

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
            status, value = respond(self.path.partition("?")[0], self.headers, body)
            content = json.dumps(value).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST

        def log_message(self, *args):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield server.server_port
        finally:
            server.shutdown()


# Each program hands its work to the test's process, which has imported torch already.
PROGRAM = """#!{python} -S
import http.client, json, sys
from http.server import BaseHTTPRequestHandler, HTTPServer

def ask(path, body):
    connection = http.client.HTTPConnection("127.0.0.1", {port})
    connection.request("POST", path, body)
    return connection.getresponse().read()

class Relay(BaseHTTPRequestHandler):
    def do_POST(self):
        content = ask(self.path, self.rfile.read(int(self.headers.get("Content-Length") or 0)))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(content)
    do_GET = do_POST

if error := json.loads(ask("/start", json.dumps(sys.argv))):
    sys.exit(error)
if "--port" in sys.argv:
    HTTPServer(("127.0.0.1", int(sys.argv[sys.argv.index("--port") + 1])), Relay).serve_forever()
"""


def gguf_string(text):
    return struct.pack("<Q", len(text)) + text.encode()


def gguf_header(add_bos, eos_id):
    """A GGUF file without tensors. Its last byte is the BOS flag."""
    entries = [
        gguf_string("tokenizer.ggml.tokens") + struct.pack("<IIQ", 9, 8, 2) + gguf_string("a") + gguf_string("bc"),
        gguf_string("tokenizer.ggml.eos_token_id") + struct.pack("<II", 4, eos_id),
        gguf_string("tokenizer.ggml.add_bos_token") + struct.pack("<I?", 7, add_bos),
    ]
    return b"GGUF" + struct.pack("<IQQ", 3, 0, len(entries)) + b"".join(entries)


def projector_header(longest_edge):
    entry = gguf_string("clip.vision.preproc_image_size") + struct.pack("<II", 4, longest_edge)
    return b"GGUF" + struct.pack("<IQQ", 3, 0, 1) + entry


class LlamaCpp:
    """A checkout with a converter, a quantizer and a server, which runs the converted directory with transformers.

    Attributes:
        fault: What goes wrong, if anything.
        commands: The command lines so far, with the program's name first.
    """

    def __init__(self, folder):
        self.folder = folder
        self.converted = folder / "converted"
        self.fault = None
        self.commands = []

    def install(self, port):
        (self.folder / "build/bin").mkdir(parents=True)
        for name in ("convert_hf_to_gguf.py", "build/bin/llama-quantize", "build/bin/llama-server"):
            (self.folder / name).write_text(PROGRAM.format(python=sys.executable, port=port))
            (self.folder / name).chmod(0o755)

    def respond(self, path, headers, body):
        method = getattr(self, path.strip("/").replace("-", "_"))
        return 200, method(json.loads(body or "{}"))

    def start(self, argv):
        name = Path(argv[0]).name
        self.commands.append([name, *argv[1:]])
        if self.fault in self.commands[-1]:
            return "unknown architecture"
        if name == "convert_hf_to_gguf.py":
            shutil.rmtree(self.converted, ignore_errors=True)
            shutil.copytree(argv[1], self.converted)
            tokenizer = AutoTokenizer.from_pretrained(self.converted)
            header = gguf_header(bool(tokenizer("").input_ids), tokenizer.eos_token_id)
            Path(argv[argv.index("--outfile") + 1]).write_bytes(projector_header(32) if "--mmproj" in argv else header)
        elif name == "llama-quantize":
            shutil.copyfile(argv[1], argv[2])
        else:
            if "--mmproj" in argv and self.fault == "old build":
                return "unknown projector type"
            self._load(Path(argv[argv.index("--model") + 1]).read_bytes())
        return None

    def _load(self, header):
        (self.eos_id,) = struct.unpack_from("<I", header.partition(b"eos_token_id")[2], 4)
        self.add_bos = bool(header[-1])
        self.tokenizer = AutoTokenizer.from_pretrained(self.converted)
        sees = (self.converted / "preprocessor_config.json").is_file()
        kind = AutoModelForImageTextToText if sees else AutoModelForCausalLM
        self.model = kind.from_pretrained(self.converted, dtype=torch.float32)
        if self.fault == "connector":
            weight = self.model.model.connector.modality_projection.proj.weight
            weight.data = weight.data.flip(0)
        if self.fault == "layout":
            for layer in self.model.model.layers:
                for weight in (layer.self_attn.q_proj.weight, layer.self_attn.k_proj.weight):
                    weight.data = weight.data.view(-1, 2, 4, 32).transpose(1, 2).reshape(weight.shape)
        if self.fault == "nan":
            self.model.model.norm.weight.data.fill_(float("nan"))

    def health(self, request):
        return {}

    def apply_template(self, request):
        for message in request["messages"]:
            if isinstance(message["content"], list):
                message["content"] = "".join(part.get("text", MARKER) for part in message["content"])
        eos = self.tokenizer.convert_ids_to_tokens(self.eos_id)
        passed = {"enable_thinking": True, "date_string": "today", "eos_token": eos}
        text = self.tokenizer.apply_chat_template(
            request["messages"], add_generation_prompt=True, tokenize=False, **passed
        )
        return {"prompt": text.removeprefix("<s>") if self.add_bos else text}

    def tokenize(self, request):
        text = request["content"]
        is_split = self.fault == "pre-tokenizer" or (self.fault == "added token" and not request["add_special"])
        pieces = text.replace("s", "s\0").split("\0") if is_split else [text]
        ids = [token for piece in pieces for token in self.tokenizer(piece, add_special_tokens=False).input_ids]
        if self.fault == "token order" and request["add_special"]:
            ids.reverse()
        return {"tokens": [self.tokenizer.bos_token_id] * (self.add_bos and request["add_special"]) + ids}

    def _inputs(self, prompt):
        if isinstance(prompt, list):
            return {"input_ids": torch.tensor([prompt])}
        image = Image.open(io.BytesIO(base64.b64decode(prompt["multimodal_data"][0])))
        pixels = AutoImageProcessor.from_pretrained(self.converted)([[image, image]], return_tensors="pt").pixel_values
        ids = self.tokenizer(prompt["prompt_string"].replace(MARKER, TILES), return_tensors="pt").input_ids
        return {"input_ids": ids, "pixel_values": pixels}

    @torch.no_grad()
    def completion(self, request):
        log_probs = self.model(**self._inputs(request["prompt"])).logits[0, -1].log_softmax(-1)
        generated = request["logit_bias"][0][0] if "logit_bias" in request else int(log_probs.argmax())
        if "n_probs" not in request or "\ufffd" in self.tokenizer.decode(generated):  # no whole character, no list
            return {"stop_type": "eos" if generated == self.eos_id and self.fault != "stop" else "limit"}
        top = log_probs.topk(request["n_probs"])
        listed = [{"id": int(token), "logprob": float(value)} for value, token in zip(*top, strict=True)]
        return {"completion_probabilities": [{"top_logprobs": listed}]}


class Hub:
    """One account on the Hub.

    Attributes:
        private: The visibility of each repository.
        files: The contents of each repository.
        titles: Of the commit that has written a file, by its repository and path.
        tokens: The authorization headers that it has received.
    """

    def __init__(self):
        self.url = ""
        self.private = {}
        self.files = {}
        self.titles = {}
        self.tokens = set()
        self.rejects_commits = False

    def respond(self, path, headers, body):
        self.tokens.add(headers.get("Authorization"))
        if path == "/api/validate-yaml":
            return 200, {}
        if path == "/api/repos/create":
            request = json.loads(body)
            name = f"{request.get('organization') or 'me'}/{request['name']}"
            status = 409 if name in self.private else 200
            self.private.setdefault(name, bool(request.get("private") or request.get("visibility") == "private"))
            self.files.setdefault(name, {})
            return status, {"url": f"{self.url}/{name}"}
        name = "/".join(path.split("/")[3:5])
        if name not in self.private:
            return 404, {}
        if path.endswith("/preupload/main"):
            files = json.loads(body)["files"]
            return 200, {"files": [{"path": f["path"], "uploadMode": "regular", "shouldIgnore": False} for f in files]}
        if path.endswith("/paths-info/main"):
            return 200, [self._path_info(name, place) for place in parse_qs(body.decode())["paths"]]
        if path.endswith("/commit/main"):
            if self.rejects_commits:
                return 400, {"error": "no space left"}
            files = [line["value"] for line in map(json.loads, body.splitlines()) if line["key"] == "file"]
            self.files[name] |= {file["path"]: base64.b64decode(file["content"]) for file in files}
            title = json.loads(body.splitlines()[0])["value"]["summary"]
            self.titles |= {(name, file["path"]): title for file in files}
            return 200, {"commitUrl": f"{self.url}/{name}/commit/abc", "commitOid": "abc"}
        return 200, {
            "id": name,
            "private": self.private[name],
            "siblings": [{"rfilename": f} for f in self.files[name]],
        }

    def _path_info(self, name, place):
        commit = {"id": "abc", "title": self.titles.get((name, place), "Add"), "date": "2026-01-01T00:00:00.000Z"}
        return {"type": "file", "path": place, "size": 0, "oid": "abc", "lastCommit": commit}
