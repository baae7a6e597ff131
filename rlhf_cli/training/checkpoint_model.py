"""Write the model of a checkpoint into it: `python -m rlhf_cli.training.checkpoint_model CHECKPOINT... CONFIG.yaml`.

A checkpoint stores only the trained parameters, as flat vectors. The model is built on the CPU as its run built it, and
saved to CHECKPOINT/model. With a manifest beside that, the checkpoint then looks like a finished run to every reader.
"""

from __future__ import annotations

import json
import logging
import sys
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from safetensors import safe_open
from torch import Tensor, nn

from rlhf_cli.common.files import copy_file, digest_tree, read_yaml, write_json
from rlhf_cli.common.messages import tell_error
from rlhf_cli.common.notices import Notice, failure
from rlhf_cli.common.presence import is_dir, is_file
from rlhf_cli.data.prepare.conversations import with_conversations_read
from rlhf_cli.data.render.templates import TEMPLATES
from rlhf_cli.distributed import checkpoint, zero_state
from rlhf_cli.distributed.device import device_or_cpu
from rlhf_cli.distributed.process import StopListener
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.errors import ModelError
from rlhf_cli.models.load import resolve_dtype
from rlhf_cli.options.automatic.resolver import Record, Resolver
from rlhf_cli.options.automatic.rule import Phase
from rlhf_cli.options.schema import STAGES, DeepspeedConfig, from_file
from rlhf_cli.reporting.model_card import write_model_card
from rlhf_cli.runs.input_files import RecordedInput, as_entry
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store.layout import LOOP_STATE, MANIFEST
from rlhf_cli.store.locate import find_parent
from rlhf_cli.store.manifest import finished_manifest, read_manifest
from rlhf_cli.store.record import Manifest
from rlhf_cli.training.rl.models import AVERAGE, POLICY
from rlhf_cli.training.run.automatic import apply_phase, start_facts
from rlhf_cli.training.run.data.inputs import TokenizerBundle, load_policy_bundle, load_tokenizer_bundle
from rlhf_cli.training.run.data.leakage import TRAINED_ROWS
from rlhf_cli.training.run.model.build import OPTIMIZER, model_spec
from rlhf_cli.training.run.model.prepare import load_trainable
from rlhf_cli.training.run.model.start import find_start, load_base, make_trainable
from rlhf_cli.training.run.model.writer import MODEL, ModelWriter
from rlhf_cli.training.run.revisions import pinned
from rlhf_cli.training.run.session import Run


def main(argv: list[str], write: Callable[[Ranks, str, str], None] | None = None) -> int:
    """Entry point. Returns the exit code. write: takes the place of `write_model`."""
    logging.disable(logging.WARNING)  # there is no log for what libraries say
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)  # type: ignore[attr-defined]
    try:
        for directory in argv[:-1]:
            (write or write_model)(Ranks(0, 1, 0, torch.device("cpu")), directory, argv[-1])
    except Exception as error:
        return tell_error(error)
    finally:
        dist.destroy_process_group()
    return 0


def write_model(ranks: Ranks, directory: str, config_path: str) -> None:
    """Make a checkpoint readable as a model. Raises ModelError if it is corrupt or its base has changed.

    Args:
        ranks: A single one.
        config_path: The run's config in today's schema, with the current paths of its inputs.
    """
    path = Path(directory)
    run_dir = path.parent.parent
    state = loop_state(path)
    manifest = read_manifest(run_dir)
    stage = STAGES[manifest["stage"]]
    read_images = has_read_images(manifest)
    with scratch_run(ranks, manifest, config_path) as (run, config):
        base = _checked_base(config, manifest)
        if stage.iterates:
            bundle = load_policy_bundle(config, run, expects_images=read_images)
            model = _build_policy(config, bundle, run, path)
        else:
            if config.model.tokenizer.train != "none" and not is_dir(run_dir / "tokenizer"):
                raise ModelError(f"its tokenizer {run_dir / 'tokenizer'} is missing; restore it")
            bundle = load_tokenizer_bundle(config, run_dir, run, read_images)
            spec = model_spec(config, bundle, None, tuple(manifest.get("labels") or ()) or None, run, path)
            model = load_trainable(spec, bundle, run)
    is_reward_model = not stage.iterates and config.HAS_SCORE_HEAD
    bundle = as_recorded(bundle, manifest)
    writer = ModelWriter(bundle, base if config.lora.enabled else None, is_reward_model=is_reward_model)
    # The mean and std of a reward model's scores are known only for the steps at which it was evaluated.
    reward = _reward_in(run_dir / "evaluation" / f"{path.name}.json") if is_reward_model else None
    weights = trained_weights(path / (POLICY if is_dir(path / POLICY) else OPTIMIZER), model, config)
    writer.with_base_digests(ranks).write(path / MODEL, weights, model, reward)
    if problem := failure():
        raise ModelError(problem)

    for name in ("config.yaml", TRAINED_ROWS):  # for the model cards and the leakage check of later runs
        if is_file(run_dir / name):
            copy_file(run_dir / name, path / name)
    step = state["loop"].get("iteration", state["step"])
    manifest |= {
        "reward": reward,
        "alarms": [Notice(*stored)._asdict() for stored in state["loop"].get("alarms", [])],
        "metrics": {"iterations" if stage.iterates else "steps": float(step)},
        "code_changes": (manifest.get("code_changes") or [])[: state["loop"].get("num_code_changes", 0)],
    }
    if "made_from" in manifest:  # like the adapter's base, all paths are those of now
        parents = [entry | {"run_dir": str(find_parent(run_dir, manifest, entry))} for entry in manifest["parents"]]
        inputs = StoredRun.open(run_dir).inputs.items()
        located = {option: RecordedInput(stored.located, stored.files) for option, stored in inputs if stored.located}
        made_from = as_entry(path, located, manifest["made_from"].get("names") or {})
        manifest |= {"parents": parents, "made_from": manifest["made_from"] | made_from}
    manifest = finished_manifest(path, manifest | {"status": "complete", "output": writer.output()})
    write_model_card(path, manifest)
    write_json(path / MANIFEST, manifest)


@contextmanager
def scratch_run(ranks: Ranks, manifest: Manifest, config_path: str) -> Iterator[tuple[Run[Any], Any]]:
    """Give a temporary run and its config for loading, since building a model writes to the manifest of its run."""
    stage = STAGES[read_yaml(Path(config_path))["stage"]]
    with tempfile.TemporaryDirectory() as scratch:
        write_json(Path(scratch) / MANIFEST, {"commits": {}} | manifest)
        listener = StopListener(Path(scratch), ranks.rank)
        run: Run[Any] = Run(from_file(stage.config, Path(config_path)), Path(scratch), ranks, listener, None)
        run = replace(run, config=_for_loading(run))
        yield run, run.config


def has_read_images(manifest: Manifest) -> bool:
    """Dropped rows also decide the template, and the data itself may have moved."""
    return any(source.get("images_digest") for source in manifest.get("data") or [])


def as_recorded(bundle: TokenizerBundle, manifest: Mapping[str, Any]) -> TokenizerBundle:
    """Restore the choices that depend on the run's data, which is not read again."""
    if manifest.get("template") == "none" and bundle.template.name != "none":  # a reward model for plain text
        bundle = bundle._replace(template=TEMPLATES["none"])
    options = manifest.get("template_options") or {}
    bundle = bundle._replace(template=bundle.template._replace(shared_system=options.get("system_prompt", "")))
    if (has_read := options.get("has_read")) is not None:
        bundle = bundle._replace(template=with_conversations_read(bundle.template, has_read))
    has_images = any(source.get("images") for source in manifest.get("data") or [])
    return bundle._replace(has_images=has_images, trained_on=manifest.get("trained_on"))


def loop_state(path: Path) -> dict[str, Any]:
    if damage := checkpoint.find_damage(path):
        raise ModelError(f"it is corrupt ({damage}); name another checkpoint")
    state: dict[str, Any] = json.loads((path / LOOP_STATE).read_text(encoding="utf-8"))
    if state["schema_version"] not in range(1, checkpoint.SCHEMA_VERSION + 1):
        raise ModelError(f"it has format {state['schema_version']}, which this version cannot read; upgrade rlhf")
    return state


def _for_loading(run: Run[Any]) -> Any:
    """The run's config with its lengths and Hub commit, and without what needs a GPU or several ranks."""
    config = run.config
    # The precision that training has on this node, although the model stays on the CPU.
    dtype = resolve_dtype(config.model.dtype, device_or_cpu(takes_memory=False))
    name = {torch.float32: "fp32", torch.bfloat16: "bf16", torch.float16: "fp16"}[dtype]
    model = replace(config.model, dtype=name, quantization="none", attn_implementation="auto")
    config = replace(config, model=pinned(model, run.run_dir, run.ranks), deepspeed=DeepspeedConfig())
    if STAGES[config.stage].iterates:
        return config
    resolver = Resolver(config, resumed=Record.of(read_manifest(run.run_dir)))
    return apply_phase(resolver, Phase.START, config, start_facts(config))


def _checked_base(config: Any, manifest: Manifest) -> str | None:
    """The full weights that the run started from. Raises ModelError if those that it kept frozen have changed."""
    if config.model.path is None:
        return None
    base = find_start(config.model.path, config.model.revision, "policy", "reward").path
    has_frozen = config.lora.enabled or config.model.trainable.mode != "all"
    stored = manifest.get("base_digest")
    if has_frozen and stored and is_dir(Path(base)) and digest_tree(Path(base)) != stored:
        raise ModelError(f"its base {base} has changed since it was trained; restore it")
    return base


def _build_policy(config: Any, bundle: TokenizerBundle, run: Run[Any], path: Path) -> nn.Module:
    start = find_start(config.model.path, config.model.revision).resuming(path, POLICY)
    num_tokens = len(bundle.tokenizer)
    dtype = resolve_dtype(config.model.dtype, run.ranks.device)
    base = load_base(config, start, dtype, run.ranks.device, num_tokens)
    return make_trainable(base, config, start, run.say, num_tokens)


def _reward_in(evaluation: Path) -> dict[str, Any] | None:
    with suppress(OSError, ValueError, KeyError):
        return dict(json.loads(evaluation.read_text(encoding="utf-8"))["reward"])
    return None


def trained_weights(part: Path, model: nn.Module, config: Any) -> dict[str, Tensor]:
    """The weights to save, with the trained ones from a checkpoint's part. A policy's moving average is preferred."""
    stored = json.loads((part / zero_state.INDEX).read_text(encoding="utf-8"))["parameters"]
    files = {name: entry["file"] for name, entry in stored.items()}
    kind = zero_state.MASTER
    if part.name == POLICY and is_dir(part.with_name(AVERAGE)):
        part = part.with_name(AVERAGE)
        files = json.loads((part / zero_state.INDEX).read_text(encoding="utf-8"))
        kind = zero_state.AVERAGE
    parameters = dict(model.named_parameters())
    # LISA's checkpoint has all weights, which the model was built from, and trains other blocks at each time.
    trained = {name for name, p in parameters.items() if p.requires_grad and config.model.trainable.mode != "lisa"}
    for name in sorted(trained | stored.keys()):
        if name not in stored or name not in parameters or list(parameters[name].shape) != stored[name]["shape"]:
            raise ModelError(f"its parameter {name} does not fit the model of its config; finish the run instead")
    dtype = resolve_dtype(config.model.dtype, torch.device("cpu"))
    for name, file in files.items():
        with safe_open(part / file, framework="pt") as tensors:
            parameters[name].data = tensors.get_tensor(f"{kind}/{name}").view(parameters[name].shape).to(dtype)
    return {
        name: value.detach()
        for name, value in model.state_dict(keep_vars=True).items()
        if isinstance(value, Tensor) and (value.requires_grad or not config.lora.enabled)
    }


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
