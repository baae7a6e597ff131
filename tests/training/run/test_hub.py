"""Models that are named as on the hub, from its cache: their commits, refusals, and how a download is shown."""

from __future__ import annotations

import io
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError
from huggingface_hub.utils import enable_progress_bars
from transformers import BertConfig

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ModelError
from rlhf_cli.models.load import DownloadBar, explain_load_error, load_policy
from rlhf_cli.models.lora.adapter import add_lora, save_adapter
from rlhf_cli.models.policy import open_policy
from rlhf_cli.options.schema import LoraConfig, MergeConfig, ModelConfig, ReadModelConfig, to_dict
from rlhf_cli.runs import manifest
from rlhf_cli.stages.evaluate.stage import open_candidates
from rlhf_cli.store.artifacts import find
from rlhf_cli.training.merge import find_inputs
from rlhf_cli.training.plan.rl.memory import Estimate
from rlhf_cli.training.run import session
from rlhf_cli.training.run.data.inputs import TokenizerBundle, pretrained_tokenizer_bundle
from rlhf_cli.training.run.revisions import with_commits
from tests.support.data_tokenizers import byte_bpe
from tests.support.ppo_models import ppo_config
from tests.support.reward_models import write_encoder, write_policy

NAME, FIRST, SECOND = "some/model", "1" * 40, "2" * 40


@pytest.fixture
def commit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """commit(number) -> where the cache keeps the files of this commit, which is on the branch main now."""
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    repository = tmp_path / "cache" / "models--some--model"

    def add(number: str) -> Path:
        (repository / "refs").mkdir(parents=True, exist_ok=True)
        (repository / "refs" / "main").write_text(number)
        return repository / "snapshots" / number

    return add


def test_an_adapter_stays_with_the_commit_that_it_was_trained_on(commit: Callable[[str], Path], tmp_path: Path) -> None:
    write_policy(commit(FIRST), seed=1)
    base = load_policy(ModelConfig(path=NAME), NAME, torch.float32)
    expected = base.get_input_embeddings().weight.clone()
    wrapped = add_lora(base, LoraConfig(enabled=True, r=2))
    trained = {name: parameter for name, parameter in wrapped.named_parameters() if parameter.requires_grad}
    save_adapter(wrapped, trained, tmp_path / "adapter", byte_bpe(), NAME)  # type: ignore[arg-type]
    write_policy(commit(SECOND), seed=2)
    assert find(tmp_path / "adapter").weights("of the config") == (NAME, FIRST)
    policy = open_policy(ReadModelConfig(path=str(tmp_path / "adapter")), "auto", torch.device("cpu"))
    assert torch.equal(policy.model.get_input_embeddings().weight, expected)  # type: ignore[operator]
    assert find_inputs(MergeConfig(adapter=str(tmp_path / "adapter")), download=False).revision == FIRST


def test_a_run_stays_with_the_commits_that_it_began_with(
    commit: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("rlhf_cli.training.run.revisions.broadcast_object", lambda value: value)
    source = {"type": "classifier", "path": NAME, "label": "yes"}
    config = ppo_config(Path(NAME), [source, {"type": "function", "function": "module.function"}])

    def revisions() -> list[str | None]:
        manifest.begin(tmp_path, to_dict(config), 1)
        opened = with_commits(config, tmp_path, Ranks(0, 1, 0, torch.device("cpu")))
        return [opened.model.revision, *(source.revision for source in opened.reward.sources)]

    write_policy(commit(FIRST))
    assert revisions() == [FIRST, FIRST, None]
    write_policy(commit(SECOND))
    assert revisions() == [FIRST, FIRST, None]


def test_an_evaluation_stays_with_the_commits_of_its_policies(commit: Callable[[str], Path], tmp_path: Path) -> None:
    (tmp_path / "prompts.jsonl").write_text('{"prompt": "why?"}\n')
    words = [f"evaluate.policies=[{NAME}]", f"data.path={tmp_path / 'prompts.jsonl'}"]
    config = compose_stage("evaluate", words).config
    run = session.Run(config, tmp_path, Ranks(0, 1, 0, torch.device("cpu")), None, None)  # type: ignore[arg-type]
    for number in (FIRST, SECOND):
        write_policy(commit(number))
        manifest.begin(tmp_path, to_dict(config), 1)
        (candidate,) = open_candidates(run, config)
        assert (candidate.name, candidate.model.revision) == (NAME, FIRST)


def test_an_encoder_is_refused_for_what_it_is(commit: Callable[[str], Path]) -> None:
    """And not for its tokenizer, which has no end of a text."""
    write_encoder(commit(FIRST), ["no", "yes"])
    BertConfig(architectures=["BertForMaskedLM"]).save_pretrained(commit(FIRST))
    for scores in (False, True):
        with pytest.raises(ModelError, match="BertForMaskedLM, not a causal language model"):
            pretrained_tokenizer_bundle(ModelConfig(path=NAME), "auto", scores=scores)
    with pytest.raises(ModelError, match="BertForMaskedLM, not a causal language model"):
        open_policy(ReadModelConfig(path=NAME), "auto", torch.device("cpu"))


def test_a_dry_run_knows_the_labels_of_a_classifier(commit: Callable[[str], Path], tmp_path: Path) -> None:
    write_encoder(commit(FIRST), ["NEGATIVE", "POSITIVE"])
    source = {"type": "classifier", "path": NAME, "label": "happy"}
    config = ppo_config(write_policy(tmp_path / "policy"), [source])
    with pytest.raises(ModelError, match=r"sources\[0\]\.label: .* no label 'happy'; choose .* 0 NEGATIVE, 1 POSITIVE"):
        Estimate(config, TokenizerBundle(byte_bpe(), TEMPLATES["none"], 0), 8, 1, for_gpu=False)


def test_a_refusal_of_the_hub_is_no_lost_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    refused = HfHubHTTPError.__new__(HfHubHTTPError)
    refused.response = SimpleNamespace(status_code=403, reason_phrase="Forbidden")
    missing, error = LocalEntryNotFoundError("cannot find"), OSError("We couldn't connect to the hub")
    error.__cause__ = missing
    assert "We couldn't connect" in str(explain_load_error(error, NAME, "model"))
    missing.__cause__ = refused
    assert "403 Forbidden" in str(explain_load_error(error, NAME, "model"))


@pytest.mark.parametrize("in_terminal", [True, False])
def test_a_long_download_is_shown_to_the_user(monkeypatch: pytest.MonkeyPatch, in_terminal: bool) -> None:
    enable_progress_bars()  # chat turns them off for the whole process
    file = io.StringIO()
    file.isatty = lambda: in_terminal  # type: ignore[method-assign]
    monkeypatch.setattr(DownloadBar, "terminal", file)
    bar = DownloadBar(total=10, desc="(…)1111/model.safetensors", unit="B", disable=None)
    bar.refresh()
    assert file.getvalue() == ""
    bar.start_t = time.time() - 5
    bar.update(4)
    bar.refresh()
    assert file.getvalue().lstrip("\r").startswith("model.safetensors:  40%")
    assert file.getvalue().endswith("\n") is not in_terminal
    bar.close()
    assert file.getvalue().endswith("  \r" if in_terminal else "]\n")


@pytest.mark.parametrize("is_offline", [True, False])
def test_a_missing_folder_is_named_before_the_hub(is_offline, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("rlhf_cli.models.load.is_offline_mode", lambda: is_offline)
    (tmp_path / "out/sft2").mkdir(parents=True)
    error = explain_load_error(OSError("no connection"), "out/sft", "config")
    assert str(error).startswith("the folder out/sft does not exist (did you mean out/sft2?)")
