"""manifest.json at the start of a run: what it was made from must still be that."""

from __future__ import annotations

import subprocess
import sys
from contextlib import nullcontext
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rlhf_cli.common.files import digest_file, digest_tree, write_json
from rlhf_cli.errors import CheckpointError
from rlhf_cli.options.schema import LoggingConfig, PpoConfig, ScoreConfig, to_dict
from rlhf_cli.options.schema.env_texts import FromEnv
from rlhf_cli.reporting.metrics import MetricsLog
from rlhf_cli.runs import manifest
from rlhf_cli.runs.comparison import require_resumable
from rlhf_cli.runs.stored_run import StoredRun
from tests.support.reward_models import write_run


def start(run_dir, values):
    """Do what rank 0 does first."""
    require_resumable(StoredRun.open(run_dir), {"resume": "auto"} | values)
    return manifest.begin(run_dir, values, 1)


@pytest.mark.parametrize(
    ("settings", "needed"),
    [({"lora": {"enabled": True}}, True), ({"model": {"trainable": {"mode": "last_layers"}}}, True), ({}, False)],
)
def test_a_run_does_not_go_on_over_another_base(tmp_path: Path, settings: dict[str, Any], needed: bool) -> None:
    base, run_dir = tmp_path / "base", tmp_path / "run"
    values = settings | {"stage": "rm", "model": settings.get("model", {}) | {"path": str(base)}}
    base.mkdir()

    def begin(weights: str) -> Any:
        (base / "model.safetensors").write_text(weights)
        return start(run_dir, values)["base_digest"]

    begun, again = begin("one"), begin("two")  # nothing was trained yet, so another base is as good
    assert (begun is not None) == (again != begun) == needed
    (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True)
    assert begin("two") == again
    told = pytest.raises(CheckpointError, match=f"{base} has changed since .* was started from it")
    with told if needed else nullcontext():  # a checkpoint has all weights that are trained: these may be all
        begin("three")


def model_at(folder: Path, run: bool = False, **of_run: Any) -> Path:
    """Something that lies where a model does; run: as the result of a run."""
    place = folder / "model" if run else folder
    place.mkdir(parents=True)
    (place / "model.safetensors").write_bytes(folder.name.encode())
    if run:
        write_run(folder, **of_run)
    return folder


def ppo_config(policy: Path, sources: list[dict[str, Any]], **ppo: Any) -> dict[str, Any]:
    values = to_dict(PpoConfig())
    values["model"]["path"], values["reward"]["sources"] = str(policy), sources
    values["ppo"] |= ppo
    return values


def test_reference_and_critic_are_in_the_lineage(tmp_path: Path) -> None:
    sft, ref, critic = (
        model_at(tmp_path / name, run=True, kind="policy", task="causal_lm") for name in ("sft", "ref", "critic")
    )
    reward = model_at(tmp_path / "rm", run=True)
    values = ppo_config(sft, [{"path": str(reward)}, {"path": None}], ref=str(ref), critic=str(critic))
    begun = manifest.begin(tmp_path / "run", values, 1)
    assert begun["parents"] == [
        {"role": role, "run_dir": str(path), "digest": digest_tree(path / "model")}
        for role, path in (("policy", sft), ("reward", reward), ("reference", ref), ("critic", critic))
    ]
    assert begun["inputs"] == {}
    assert begun["base_digest"] == digest_tree(sft / "model")  # the reference is read from there again
    for word in ("auto", "reward", "policy"):
        (tmp_path / word).mkdir()  # no paths, even where such a directory is
        assert len(manifest.parents(ppo_config(sft, [], critic=word))) == 1
    # Scoring looks after its sources itself.
    scoring = to_dict(ScoreConfig()) | {"reward": {"sources": [{"path": str(model_at(tmp_path / "other"))}]}}
    assert manifest.begin(tmp_path / "scores", scoring, 1)["inputs"] == {}


def test_models_and_files_must_stay_what_they_were(tmp_path: Path) -> None:
    policy, rm, ref, critic = (model_at(tmp_path / name) for name in ("policy", "rm", "ref", "critic"))
    run, run_dir, code = model_at(tmp_path / "run", run=True), tmp_path / "ppo", tmp_path / "reward.py"
    code.write_text("one")
    sources = [{"path": str(path)} for path in (rm, "some/hub_id", run)] + [{"type": "function", "path": str(code)}]
    values = ppo_config(policy, sources, ref=str(ref), critic=str(critic))
    begun = start(run_dir, values)
    models = {str(path): digest_tree(path) for path in (critic, ref, rm)}
    assert begun["inputs"] == models | {str(code): digest_file(code)}
    assert begun["base_digest"] == digest_tree(policy)
    (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True)
    for named, folder in ((policy, policy), (run, run / "model"), (rm, rm), (code, None)):
        file = folder / "model.safetensors" if folder else code
        before = file.read_bytes()
        file.write_bytes(b"other")
        for _ in range(2):
            with pytest.raises(CheckpointError, match=f"{named} has changed since {run_dir} was started from it"):
                start(run_dir, values)
        file.write_bytes(before)
    start(run_dir, values)
    code.write_text("two")
    write_json(
        run_dir / "manifest.json", {name: value for name, value in begun.items() if name not in ("inputs", "made_from")}
    )
    start(run_dir, values)  # an older version's manifest does not tell what its inputs were


def test_the_commit_is_that_of_this_checkout_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    git = ["git", "-C", str(tmp_path), "-c", "user.name=a", "-c", "user.email=a@b"]
    subprocess.run([*git, "init", "-q"], check=True)
    subprocess.run([*git, "commit", "-q", "--allow-empty", "-m", "empty"], check=True)
    for folder, is_ours in ((tmp_path / "rlhf_cli", True), (tmp_path / ".venv" / "lib" / "rlhf_cli", False)):
        monkeypatch.setattr(manifest, "__file__", str(folder / "runs" / "manifest.py"))
        folder.mkdir(parents=True)
        assert (manifest.git_commit() is not None) == is_ours


def test_trackers_and_digest_know_no_secret(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given: list[Any] = []

    def init(**options: Any) -> Any:
        given.append(options["config"])
        return SimpleNamespace(define_metric=lambda name, step_metric=None: None, finish=lambda: None)

    wandb = SimpleNamespace(init=init, Settings=dict, __spec__=ModuleSpec("wandb", None))
    monkeypatch.setitem(sys.modules, "wandb", wandb)
    digests = set()
    for secret in ("one", "two"):
        config = {"url": f"https://host/?key={secret}", "other": FromEnv(secret, "${oc.env:A}")}
        MetricsLog(tmp_path, LoggingConfig(tensorboard=False, wandb=True), 0, "run", config).close()
        digests.add(manifest.begin(tmp_path, config | {"stage": "score"}, 1)["config_digest"])
    assert given == [{"url": "https://host/?key=***", "other": "${oc.env:A}"}] * 2
    assert len(digests) == 1


@pytest.mark.parametrize("changed", [None, "reward.py", "rm/model/model.safetensors"])
def test_relative_paths_must_lead_to_the_same_content_from_another_directory(tmp_path, monkeypatch, changed):
    run_dir = tmp_path / "ppo"
    (run_dir / "checkpoints" / "step_00000001").mkdir(parents=True)
    values = ppo_config(Path("some/hub_id"), [{"path": "rm"}, {"type": "function", "path": "reward.py"}])
    for folder in (tmp_path / "first", tmp_path / "second"):
        model_at(folder / "rm", run=True)
        (folder / "reward.py").write_text("one")
    monkeypatch.chdir(tmp_path / "first")
    start(run_dir, values)
    monkeypatch.chdir(tmp_path / "second")
    if changed is None:
        assert list(start(run_dir, values)["inputs"]) == [str(tmp_path / "second" / "reward.py")]
        return
    Path(changed).write_text("two")
    name = changed.split("/")[0]
    with pytest.raises(CheckpointError, match=f"{name} has changed since {run_dir} was"):
        start(run_dir, values)
