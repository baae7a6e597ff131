"""`rlhf export`, with stand-ins for llama.cpp and the Hub."""

from __future__ import annotations

import io
import json
import math
import shlex
import shutil

import pytest
import torch
from huggingface_hub import ModelCard, constants
from peft import LoraConfig, PeftModel, get_peft_model
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from rlhf_cli import api, cli
from rlhf_cli.common.files import CARD_MARK, digest_tree
from rlhf_cli.distributed.process import RankProcess, StopListener
from rlhf_cli.errors import ConfigError, ModelError, RunFailed
from rlhf_cli.launch.job import request_problems
from rlhf_cli.launch.launcher import JobResult
from rlhf_cli.options.schema import ExportConfig, ExportedModelConfig, ExportTargetConfig, from_file
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.stages.export import stage as export
from rlhf_cli.stages.export.gguf_header import set_scalars
from rlhf_cli.stages.export.source import open_source
from rlhf_cli.stages.export.verify import bucketed_kl
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training.merge import parent_entry
from tests.support.export_cases import TURNS, Hub, LlamaCpp, gguf_header, json_server, projector_header, write_policy
from tests.support.image_families import TEXT_TEMPLATE, our_processor, write_image_model, write_old_checkpoint
from tests.support.reward_models import write_run

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # PEFT about tied embeddings

QUESTION = [{"role": "user", "content": "Hi"}]
THINKING = TURNS + "{% if enable_thinking is defined and not enable_thinking %}<think></think>{% endif %}"
TOKEN = "hf_notarealtoken"


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return write_policy(tmp_path_factory.mktemp("export") / "sft")


@pytest.fixture
def llama(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))  # hides an installed llama.cpp
    monkeypatch.setattr("rlhf_cli.stages.export.verify.NUM_POSITIONS", 2)
    stand_in = LlamaCpp(tmp_path / "llama.cpp")
    with json_server(stand_in.respond) as port:
        stand_in.install(port)
        yield stand_in


@pytest.fixture
def hub(monkeypatch):
    stand_in = Hub()
    with json_server(stand_in.respond) as port:
        stand_in.url = f"http://127.0.0.1:{port}"
        monkeypatch.setenv("HF_ENDPOINT", stand_in.url)
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.setattr(constants, "ENDPOINT", stand_in.url)  # the variable is read on import
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
        yield stand_in


def request(source, llama=None, **options):
    options |= {"llama_cpp": str(llama.folder)} if llama else {"format": "hf"}
    return ExportConfig(model=ExportedModelConfig(path=str(source)), export=ExportTargetConfig(**options))


def run(run_dir, source, llama=None, **options):
    """Run the stage in this process, and return its output."""
    run_dir.mkdir(exist_ok=True)
    output = io.StringIO()
    export.run(request(source, llama, **options), run_dir, RankProcess(0, 1, output, StopListener(run_dir, 0)))
    return output.getvalue()


def write_adapter(folder, base):
    model = AutoModelForCausalLM.from_pretrained(base / "model")
    torch.manual_seed(0)
    settings = LoraConfig(task_type="CAUSAL_LM", target_modules=["q_proj", "down_proj"], init_lora_weights=False)
    get_peft_model(model, settings).save_pretrained(folder)
    return folder


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def passed(run_dir):
    return {check["name"]: check["passed"] for check in read_manifest(run_dir)["verification"]["checks"]}


def test_an_export_ends_with_one_command_that_loads_it(tmp_path, trained, llama):
    def next_command(*arguments):
        _, command = run(*arguments).split("next: ")
        return shlex.split(command)

    out = tmp_path / "my export"
    server, *arguments = next_command(out, trained, llama)
    assert arguments == ["--model", str(next(out.glob("gguf/*.gguf"))), "--jinja"]
    shutil.move(server, tmp_path / "uninstalled")
    assert next_command(out, trained, llama) == ["ollama", "create", "my-model", "-f", f"{out}/gguf/Modelfile"]
    assert next_command(tmp_path / "hf", trained) == ["rlhf", "chat", f"{tmp_path}/hf/model"]


def test_an_adapter_becomes_a_checked_gguf_file(tmp_path, llama):
    base = write_policy(tmp_path / "base", dtype=torch.bfloat16)
    out = tmp_path / "out"
    run(out, write_adapter(tmp_path / "my adapter", base), llama, quantization="f32")
    assert names(out) == [".progress", "export.json", "gguf", "logs", "manifest.json"]
    assert names(out / "gguf") == ["Modelfile", "README.md", "my_adapter-F32.gguf"]
    assert passed(out) == dict.fromkeys(["prompt tokens", "added tokens", "stop token", "probabilities"], True)
    assert api.metrics(out)["mean_kl"] < 1e-6  # merged in fp32, although the base is bf16
    assert (out / "gguf/Modelfile").read_text().startswith("FROM ./my_adapter-F32.gguf\n")
    card = ModelCard((out / "gguf/README.md").read_text())
    assert card.data.library_name == "gguf"
    assert "llama-server --model my_adapter-F32.gguf" in card.text
    assert "from_pretrained" not in card.text
    assert str(tmp_path) not in card.text
    with pytest.raises(ModelError, match="holds a GGUF file"):
        find(out, "policy")


@pytest.mark.parametrize(
    ("fault", "check"),
    [
        ("layout", "probabilities"),
        ("nan", "probabilities"),
        ("pre-tokenizer", "prompt tokens"),
        ("token order", "prompt tokens"),  # as many tokens as in training
        ("added token", "added tokens"),
        ("stop", "stop token"),
        ("llama-server", "unknown architecture"),
        ("convert_hf_to_gguf.py", "unknown architecture"),
    ],
)
@pytest.mark.exhaustive_cases("nan-*", "token order-*", "convert_hf*")
def test_a_wrong_file_fails_and_is_not_kept(tmp_path, trained, llama, fault, check):
    llama.fault = fault
    with pytest.raises(RunFailed, match=check):
        run(tmp_path / "out", trained, llama)
    assert names(tmp_path / "out") == ["logs", "manifest.json"]
    assert read_manifest(tmp_path / "out")["output"] is None


@pytest.mark.exhaustive
def test_max_kl_replaces_the_limit(tmp_path, trained, llama):
    llama.fault = "layout"
    run(tmp_path / "out", trained, llama, max_kl=50.0)
    assert 0.03 < api.metrics(tmp_path / "out")["mean_kl"] < 50


@pytest.mark.parametrize(
    "policy",
    [
        {"jinja": "{{ bos_token }}" + TURNS, "adds_bos": True},
        {"jinja": TURNS, "adds_bos": True},  # trained without BOS
        {"jinja": None, "adds_bos": True, "template": "hh"},
        {"jinja": THINKING, "chat_template_kwargs": {"enable_thinking": False}},
        {"jinja": "{{ date_string | default('1 May') }}{{ 'Think.' if enable_thinking }}{{ eos_token }}" + TURNS},
    ],
)
@pytest.mark.exhaustive_cases("policy0", "policy4")
def test_llama_server_gets_the_prompts_of_training(tmp_path, llama, policy):
    source = write_policy(tmp_path / "sft", **policy)
    before = digest_tree(source)
    output = run(tmp_path / "out", source, llama)
    assert passed(tmp_path / "out")["prompt tokens"]
    assert ('"stop": ["###Human"]' in output) == (policy.get("template") == "hh")
    assert digest_tree(source) == before


@pytest.mark.exhaustive
def test_a_token_across_two_turns_is_a_warning(tmp_path, llama):
    source = write_policy(tmp_path / "sft", None, template="hh")
    path = source / "model/tokenizer.json"
    stored = json.loads(path.read_text())
    last = "".join(stored["model"]["merges"].pop())
    stored["model"]["vocab"][".#"] = stored["model"]["vocab"].pop(last)
    stored["model"]["merges"].append([".", "#"])  # as in "name.###Human"
    path.write_text(json.dumps(stored))
    assert "across the end of an earlier response" in run(tmp_path / "out", source, llama)
    assert "6 of 8" in read_manifest(tmp_path / "out")["verification"]["checks"][0]["result"]


def test_q4_k_m_without_a_server_is_reported_as_unchecked(tmp_path, trained, llama):
    (llama.folder / "build/bin/llama-server").unlink()
    out = tmp_path / "out"
    assert "unchecked" in run(out, trained, llama, quantization="q4_k_m", modelfile=False)
    converter, quantizer = llama.commands
    assert converter[converter.index("--outtype") + 1] == "bf16"
    assert quantizer[-1] == "Q4_K_M"
    assert names(out / "gguf") == ["README.md", "sft-Q4_K_M.gguf"]
    assert "unchecked" in (out / "gguf/README.md").read_text()
    assert passed(out) == {}


def test_the_converter_gets_no_code_of_an_untrusted_model(tmp_path, llama):
    source = write_policy(tmp_path / "sft")
    (source / "model/tokenization_x.py").write_text("raise SystemExit")
    path = source / "model/tokenizer_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"auto_map": {"AutoProcessor": "tokenization_x.X"}}))
    run(tmp_path / "out", source, llama, verify="never")
    assert not list(llama.converted.glob("*.py"))
    assert "auto_map" not in (llama.converted / "tokenizer_config.json").read_text()
    export.dry_run(request(source, llama), 1)
    assert not list(llama.converted.glob("*.py"))
    assert "auto_map" not in (llama.converted / "tokenizer_config.json").read_text()


def test_hf_is_the_merged_model(tmp_path, trained):
    adapter = write_adapter(tmp_path / "adapter", trained)
    run(tmp_path / "out", adapter)
    ids = torch.tensor([[5, 6, 7, 8]])
    expected = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(trained / "model"), adapter)(ids).logits
    found = find(tmp_path / "out", "policy")
    assert not found.is_adapter
    torch.testing.assert_close(
        AutoModelForCausalLM.from_pretrained(found.path)(ids).logits, expected, atol=1e-4, rtol=0
    )
    assert CARD_MARK in (tmp_path / "out/model/README.md").read_text()


def test_an_export_is_not_a_training_stage_in_later_cards(tmp_path, trained):
    run(tmp_path / "out", trained)
    parents = [parent_entry("policy", tmp_path / "out", digest_tree(tmp_path / "out/model"))]
    later = write_policy(tmp_path / "dpo")
    write_model_card(later, read_manifest(later) | {"stage": "dpo", "parents": parents})
    assert ModelCard((later / "model/README.md").read_text()).data.tags == ["rlhf", "sft", "dpo"]


def test_hf_has_the_arguments_and_bos_of_training_as_defaults(tmp_path):
    arguments = {"enable_thinking": False, "notes": {"a": [None, 'say "}}"']}}
    jinja = "{{ notes.a[1] }}" + THINKING
    source = write_policy(tmp_path / "sft", jinja, True, chat_template_kwargs=arguments, add_special_tokens=True)
    (source / "model/optimizer.pt").write_text("not part of the model")
    (source / "model/optimizer.safetensors").write_bytes((source / "model/model.safetensors").read_bytes())
    run(tmp_path / "out", source)
    assert not {"optimizer.pt", "optimizer.safetensors"} & set(names(tmp_path / "out/model"))
    assert not any(path.is_symlink() for path in (tmp_path / "out/model").iterdir())
    tokenizer = AutoTokenizer.from_pretrained(tmp_path / "out/model")
    prompt = '<s>say "}}"<|user|>\nHi<|stop|>\n<|assistant|>\n'
    options = {"add_generation_prompt": True, "tokenize": False}
    assert tokenizer.apply_chat_template(QUESTION, **options) == prompt + "<think></think>"
    assert tokenizer.apply_chat_template(QUESTION, enable_thinking=True, **options) == prompt


def test_a_template_that_reacts_to_a_word_gets_a_warning(tmp_path, llama):
    source = write_policy(tmp_path / "sft", TURNS + "{% if '/no_think' in messages[0].content %}<quiet>{% endif %}")
    output = run(tmp_path / "out", source, llama, verify="never")
    assert "'/no_think' in a system message" in " ".join(output.split())


@pytest.fixture
def launched(monkeypatch):
    """The launcher runs the stage in this process: a forked rank would not see the mock's address."""

    def run_here(run_dir, launch):
        config = from_file(ExportConfig, run_dir / "config.yaml")
        export.run(config, run_dir, RankProcess(0, 1, io.StringIO(), StopListener(run_dir, 0)))
        return JobResult(0, None)

    monkeypatch.setattr("rlhf_cli.launch.job.run_job", run_here)


def test_an_upload_has_only_exported_files_and_is_public_only_on_request(tmp_path, trained, hub, launched):
    words = [f"model.path={trained}", "export.format=hf", f"run_dir={tmp_path / 'out'}"]
    api.export(api.compose("export", [*words, "export.push_to_hub=open", "export.private=false"]))
    (tmp_path / "out/model/.env").write_text("KEY=1")
    api.export(api.compose("export", [*words, "export.push_to_hub=secret"]))
    assert hub.private == {"me/open": False, "me/secret": True}
    assert hub.files["me/secret"].keys() == hub.files["me/open"].keys()
    hub.rejects_commits = True
    with pytest.raises(RunFailed):
        api.export(api.compose("export", [*words, "export.push_to_hub=third"]))
    api.export(api.compose("export", words))
    assert read_manifest(tmp_path / "out")["hub"]["repository"] == "me/secret"


def test_a_finished_export_can_be_uploaded_and_a_failed_upload_retried(tmp_path, trained, llama, hub, launched):
    out = tmp_path / "out"
    words = [f"model.path={trained}", f"export.llama_cpp={llama.folder}", "export.verify=never", f"run_dir={out}"]
    api.export(api.compose("export", words))
    (out / "gguf/Modelfile").write_text("edited")
    hub.rejects_commits = True
    with pytest.raises(RunFailed, match="no space left"):
        api.export(api.compose("export", [*words, "export.push_to_hub=tuned"]))
    assert read_manifest(out)["status"] != "complete"
    hub.rejects_commits = False
    api.export(api.compose("export", [*words, "export.push_to_hub=tuned"]))
    assert len(llama.commands) == 1
    assert hub.files == {"me/tuned": {path.name: path.read_bytes() for path in (out / "gguf").iterdir()}}
    assert hub.files["me/tuned"]["Modelfile"] == b"edited"
    assert hub.private == {"me/tuned": True}
    assert read_manifest(out)["hub"] == {"repository": "me/tuned", "commit": "abc", "private": True}
    assert f"Bearer {TOKEN}" in hub.tokens
    assert not any(TOKEN.encode() in path.read_bytes() for path in out.rglob("*") if path.is_file())
    with pytest.raises(ConfigError, match=r"export\.quantization"):
        api.export(api.compose("export", [*words, "export.quantization=f16"]))


def test_new_weights_are_not_recorded_as_uploaded_when_their_upload_fails(tmp_path, hub, launched):
    source = write_policy(tmp_path / "sft")
    out = tmp_path / "out"
    words = [f"model.path={source}", "export.format=hf", "export.push_to_hub=tuned", f"run_dir={out}"]
    api.export(api.compose("export", words))
    assert read_manifest(out)["hub"]["repository"] == "me/tuned"
    weights = tmp_path / "sft/model/model.safetensors"
    save_file({name: 2 * tensor for name, tensor in load_file(weights).items()}, weights, {"format": "pt"})
    hub.rejects_commits = True
    with pytest.raises(RunFailed, match="no space left"):
        api.export(api.compose("export", words))
    assert read_manifest(out)["hub"] is None


def test_a_changed_or_unchecked_export_is_made_again(tmp_path, llama, launched):
    source = write_policy(tmp_path / "sft")

    def conversions(verify="never"):
        options = [f"model.path={source}", f"export.llama_cpp={llama.folder}", f"export.verify={verify}"]
        api.export(api.compose("export", [*options, f"run_dir={tmp_path / 'out'}"]))
        return sum("--outtype" in command for command in llama.commands)

    assert conversions() == 1
    (tmp_path / "out/gguf/mine.gguf").write_text("the user's")
    assert conversions() == 1
    (tmp_path / "out/gguf/sft-Q8_0.gguf").write_bytes(b"cut")
    assert conversions() == 2
    assert (tmp_path / "out/gguf.old1/mine.gguf").read_text() == "the user's"
    write_policy(source, TURNS)
    assert conversions() == 3
    assert conversions("always") == conversions("always") == 4
    assert read_manifest(tmp_path / "out")["verification"]["checks"]


@pytest.fixture(scope="module")
def seeing(tmp_path_factory):
    """A run that was trained on images, with its card."""
    run_dir = tmp_path_factory.mktemp("export") / "vlm"
    write_image_model(run_dir / "model")
    data = [{"path": "shapes.jsonl", "images": 4}]
    write_run(run_dir, "policy", "causal_lm", stage="sft", template="tokenizer", data=data)
    write_model_card(run_dir, read_manifest(run_dir))
    assert "Vision-language" in (run_dir / "model/README.md").read_text()
    return run_dir


def test_a_model_that_sees_gets_a_checked_projector(tmp_path, seeing, llama, hub, capsys):
    out = tmp_path / "out"
    name = "mmproj-vlm-F16.gguf"
    output = run(out, seeing, llama, quantization="q4_k_m", push_to_hub="tuned")
    assert passed(out)["image probabilities"]
    assert api.metrics(out)["image_mean_kl"] < 1e-6
    assert "differently from training" in " ".join(output.split())
    assert read_manifest(out)["output"]["projector"] == name
    assert hub.files["me/tuned"][name] == projector_header(16)  # one tile, since training did not split images
    assert (out / "gguf/Modelfile").read_text().startswith(f"FROM ./vlm-Q4_K_M.gguf\nFROM ./{name}\n")
    card = ModelCard((out / "gguf/README.md").read_text())
    assert card.data.pipeline_tag == "image-text-to-text"
    assert f"--mmproj {name}" in card.text
    export.dry_run(request(seeing, llama), 1)
    assert name in capsys.readouterr().out


@pytest.mark.parametrize("fault", ["connector", "--mmproj", "old build", None])
@pytest.mark.exhaustive_cases("--mmproj", "old build", "None")
def test_without_a_working_projector_the_export_is_a_text_model(tmp_path, seeing, llama, fault):
    out = tmp_path / "out"
    llama.fault = fault
    run(out, seeing, llama, quantization="f16", projector="auto" if fault else "never")
    assert names(out / "gguf") == ["Modelfile", "README.md", "vlm-F16.gguf"]
    assert passed(out).get("image probabilities") is (False if fault == "connector" else None)
    assert len(read_manifest(out)["verification"]["warnings"]) == 1
    assert "mmproj" not in (out / "gguf/Modelfile").read_text()
    card = ModelCard((out / "gguf/README.md").read_text())
    assert card.data.pipeline_tag == "text-generation"
    assert not any(text in card.text for text in ("ision-language", "mmproj", str(tmp_path)))


@pytest.mark.exhaustive
def test_a_required_projector_is_tried_again_or_fails_the_export(tmp_path, trained, seeing, llama, launched):
    out = tmp_path / "out"
    words = [f"model.path={seeing}", f"export.llama_cpp={llama.folder}", "export.verify=never", f"run_dir={out}"]
    llama.fault = "--mmproj"
    api.export(api.compose("export", words))
    with pytest.raises(RunFailed, match=r"export\.projector"):
        api.export(api.compose("export", [*words, "export.projector=always"]))
    llama.fault = None
    for _ in range(2):
        api.export(api.compose("export", [*words, "export.projector=always"]))
    assert (out / "gguf" / read_manifest(out)["output"]["projector"]).is_file()
    assert len(llama.commands) == 6
    with pytest.raises(ModelError, match=r"export\.projector"):
        run(tmp_path / "text", trained, llama, projector="always")


def test_the_modelfile_omits_a_projector_with_which_ollama_cannot_load_the_model(tmp_path, llama):
    run(tmp_path / "out", write_image_model(tmp_path / "qwen", "qwen3_5"), llama, verify="never")
    assert "mmproj-qwen-F16.gguf" in names(tmp_path / "out/gguf")
    assert "mmproj" not in (tmp_path / "out/gguf/Modelfile").read_text()


@pytest.mark.parametrize("name", ["llava", "qwen2_5_vl"])
@pytest.mark.exhaustive_cases("llava")
def test_an_old_layout_base_keeps_its_template_for_images(tmp_path, llama, name):
    base = write_old_checkpoint(tmp_path / name, name)
    expected = json.loads((base / "chat_template.json").read_text())["chat_template"]
    assert open_source(request(base, llama)).template.jinja == expected
    run(tmp_path / "out", base)
    assert read_manifest(tmp_path / "out")["template"] == "tokenizer"
    assert our_processor(tmp_path / "out/model").chat_template == expected


def test_an_old_layout_run_on_text_reads_images_only_in_transformers(tmp_path, llama):
    model = write_old_checkpoint(tmp_path / "sft/model", "qwen2_5_vl")
    sft = write_run(model.parent, "policy", "causal_lm", stage="sft", template="tokenizer")
    run(tmp_path / "hf", sft)
    assert our_processor(tmp_path / "hf/model").chat_template == our_processor(model).chat_template
    assert AutoTokenizer.from_pretrained(tmp_path / "hf/model").chat_template == TEXT_TEMPLATE
    run(tmp_path / "out", sft, llama, quantization="f16", verify="never", modelfile=False)
    assert names(tmp_path / "out/gguf") == ["README.md", "sft-F16.gguf"]
    assert ModelCard.load(tmp_path / "out/gguf/README.md").data.pipeline_tag != "image-text-to-text"


def test_a_repository_holds_the_gguf_files_of_one_model(tmp_path, trained, llama, hub):
    options = {"verify": "never", "push_to_hub": "me/tuned"}
    run(tmp_path / "small", trained, llama, quantization="q4_k_m", **options)
    run(tmp_path / "large", trained, llama, quantization="q8_0", **options)
    before = dict(hub.files["me/tuned"])
    assert {"sft-Q4_K_M.gguf", "sft-Q8_0.gguf"} <= before.keys()
    retrained = write_policy(tmp_path / "sft", dtype=torch.bfloat16)  # other weights under the same name
    with pytest.raises(ConfigError, match=r"has sft-Q4_K_M\.gguf, which"):
        run(tmp_path / "later", retrained, llama, **options)
    with pytest.raises(ConfigError, match=r"has sft-Q4_K_M\.gguf, sft-Q8_0\.gguf, which"):
        run(tmp_path / "merged", retrained, push_to_hub="me/tuned")
    assert hub.files["me/tuned"] == before
    hub.files["me/tuned"] = {"mmproj-old-F16.gguf": b""}
    with pytest.raises(ConfigError, match="mmproj-old"):
        run(tmp_path / "later", retrained, llama, **options)
    hub.files["me/tuned"] = {"sft-Q8_0.gguf": b"old"}
    run(tmp_path / "later", retrained, llama, **options)
    assert hub.files["me/tuned"]["sft-Q8_0.gguf"].startswith(b"GGUF")


def test_an_existing_repository_must_be_private_and_free_of_other_weights(tmp_path, trained, hub):
    hub.private["me/tuned"] = False
    hub.files["me/tuned"] = {"adapter_config.json": b"{}"}
    with pytest.raises(ConfigError, match=r"export\.private=false"):
        run(tmp_path / "out", trained, push_to_hub="me/tuned")
    with pytest.raises(ConfigError, match=r"adapter_config\.json"):
        run(tmp_path / "out", trained, push_to_hub="me/tuned", private=False)
    assert list(hub.files["me/tuned"]) == ["adapter_config.json"]
    hub.files["me/tuned"] = {}
    run(tmp_path / "out", trained, push_to_hub="me/tuned", private=False)
    assert "model.safetensors" in hub.files["me/tuned"]


def test_an_unchecked_file_is_not_uploaded_by_default(tmp_path, trained, llama, hub, monkeypatch):
    monkeypatch.setattr("rlhf_cli.stages.export.gguf.find_program", lambda settings, name: None)
    with pytest.raises(ConfigError, match=r"export\.verify=never"):
        run(tmp_path / "out", trained, llama, push_to_hub="me/tuned")
    assert not llama.commands


def test_a_missing_token_is_reported_before_the_conversion(tmp_path, trained, llama, hub, monkeypatch):
    monkeypatch.setattr("rlhf_cli.stages.export.hub.get_token", lambda: None)
    with pytest.raises(ConfigError, match=r"export\.push_to_hub"):
        run(tmp_path / "out", trained, llama, push_to_hub="tuned")
    assert not llama.commands


@pytest.mark.parametrize("is_adapter", [True, False])
@pytest.mark.exhaustive_cases("False")
def test_a_missing_requirement_is_named_before_the_merge(tmp_path, trained, llama, monkeypatch, is_adapter):
    (llama.folder / "vocabulary.py").write_text("def read():\n    import absent_pieces\n")
    (llama.folder / "convert_hf_to_gguf.py").write_text("import vocabulary\nvocabulary.read()\n")
    monkeypatch.setattr("rlhf_cli.stages.export.source.write_merged_model", lambda *_: pytest.fail("merged"))
    source = write_adapter(tmp_path / "adapter", trained) if is_adapter else trained
    with pytest.raises(ConfigError, match=r"export\.python.*absent_pieces") as raised:
        run(tmp_path / "out", source, llama)
    assert "Traceback" not in str(raised.value)
    with pytest.raises(ConfigError, match="absent_pieces"):
        export.dry_run(request(source, llama), 1)


def test_a_converter_that_fails_only_without_weights_is_accepted(tmp_path, trained, llama):
    llama.fault = "--vocab-only"
    run(tmp_path / "out", write_adapter(tmp_path / "adapter", trained), llama, verify="never")
    assert ["--vocab-only" in command for command in llama.commands] == [True, False]


def test_missing_tools_and_reward_models_are_reported_together(tmp_path, trained, llama, capsys):
    shutil.rmtree(llama.folder / "build")
    reward = write_run(tmp_path / "rm")
    (reward / "model").mkdir()
    config = request(reward, llama, quantization="q4_k_m", verify="always", python="no/python")
    keys = ["model.path", "export.python", "export.quantization", "export.verify"]
    assert [problem.key for problem in request_problems(config)] == keys
    assert cli.main(["export", f"model.path={trained}"]) == 2
    assert "git clone" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("words", "key"),
    [
        ("export.format=hf export.quantization=f16", "export.quantization"),
        ("export.format=hf export.private=false", "export.private"),
        ("export.format=hf export.push_to_hub=a/b/c", "export.push_to_hub"),
        ("export.verify=never export.max_kl=1", "export.max_kl"),
    ],
)
def test_unusable_options_are_rejected(trained, words, key, capsys):
    assert cli.main(["export", f"model.path={trained}", *words.split()]) == 2
    assert f"{key}: " in capsys.readouterr().err


def test_the_dry_run_names_the_file_and_converts_no_weights(trained, llama, capsys):
    export.dry_run(request(trained, llama, quantization="bf16"), 1)
    assert "gguf/sft-BF16.gguf, gguf/Modelfile" in capsys.readouterr().out
    assert ["--vocab-only" in command for command in llama.commands] == [True]
    assert not list(llama.converted.glob("*.safetensors"))


def test_bucketed_kl_counts_all_other_tokens_as_one():
    found = bucketed_kl([math.log(0.5), math.log(0.2)], [math.log(0.6), math.log(0.3)])
    assert found == pytest.approx(0.5 * math.log(0.5 / 0.6) + 0.2 * math.log(0.2 / 0.3) + 0.3 * math.log(0.3 / 0.1))


def test_set_scalars_changes_only_those_bytes(tmp_path):
    path = tmp_path / "a.gguf"
    path.write_bytes(gguf_header(True, 2) + b"tensors")
    set_scalars(path, {"tokenizer.ggml.add_bos_token": False, "tokenizer.ggml.eos_token_id": 70000, "absent": 1})
    assert path.read_bytes() == gguf_header(False, 70000) + b"tensors"
    path.write_bytes(gguf_header(True, 2)[:60])
    with pytest.raises(RunFailed, match="GGUF"):
        set_scalars(path, {})
