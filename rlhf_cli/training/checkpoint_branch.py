"""Make a checkpoint of PPO or GRPO the parent of branches. It takes the arguments of checkpoint_model.py.

Beside model/, it writes branch/ with the critic and a copy of the loop's state. Neither is ever written again, so the
run may resume without changing a branch.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

from rlhf_cli.common.files import copy_file, directory_aside, write_json
from rlhf_cli.common.presence import is_dir, is_file
from rlhf_cli.distributed.ranks import Ranks
from rlhf_cli.models.architecture import plain_model
from rlhf_cli.models.heads.reward_head import ScoreScale, set_score_scale, with_scaled_head
from rlhf_cli.models.load import resolve_dtype
from rlhf_cli.options.automatic.composed import CHOICES
from rlhf_cli.options.schema.edits import with_values
from rlhf_cli.store.branch_point import BRANCH, BRANCH_STATE
from rlhf_cli.store.layout import RUN_CONFIG, has_model
from rlhf_cli.store.manifest import read_manifest
from rlhf_cli.training import checkpoint_model
from rlhf_cli.training.plan.rl.sources import find_critic
from rlhf_cli.training.rl.models import CRITIC
from rlhf_cli.training.run.data.inputs import load_policy_bundle
from rlhf_cli.training.run.model.start import Start, find_start, load_base, make_trainable
from rlhf_cli.training.run.model.writer import ModelWriter

# The automatic values that decide which model the critic started from.
CRITIC_CHOICES = ("ppo.critic", "data.max_prompt_length", "generation.max_new_tokens")


def main(argv: list[str]) -> int:
    """Entry point. Returns the exit code."""
    return checkpoint_model.main(argv, write_branch_point)


def write_branch_point(ranks: Ranks, directory: str, config_path: str) -> None:
    """See `checkpoint_model.write_model`."""
    path = Path(directory)
    run_dir = path.parent.parent
    if not has_model(path):
        checkpoint_model.write_model(ranks, directory, config_path)
    state = checkpoint_model.loop_state(path)["loop"]
    for name in (RUN_CONFIG, CHOICES):  # the first branch has been composed from these, and later ones from the copies
        if is_file(run_dir / name):
            copy_file(run_dir / name, path / name)
    # The manifest has the digests of the newest code only, so it cannot tell a branch what made older scores.
    has_later_edits = len(read_manifest(run_dir)["code_changes"]) > state.get("num_code_changes", 0)
    with directory_aside(path / BRANCH) as folder:
        write_json(folder / BRANCH_STATE, {"loop": state, "has_later_edits": has_later_edits})
        if is_dir(path / CRITIC):
            _write_critic(ranks, path, config_path, state, folder / CRITIC)


def _write_critic(ranks: Ranks, path: Path, config_path: str, state: dict[str, Any], folder: Path) -> None:
    """Build the critic as its run did, and save it with the checkpoint's weights as a finished run would."""
    manifest = read_manifest(path.parent.parent)
    chosen = manifest["lengths"] | manifest["derived"]
    with checkpoint_model.scratch_run(ranks, manifest, config_path) as (run, config):
        config = with_values(config, {key: chosen[key] for key in CRITIC_CHOICES if key in chosen})
        bundle = load_policy_bundle(config, run, expects_images=checkpoint_model.has_read_images(manifest))
        origin = find_critic(config, bundle, find_start(config.model.path, config.model.revision).path)
        assert origin is not None
        start = Start(origin.path, origin.revision, origin.adapter).resuming(path, CRITIC)
        dtype = resolve_dtype(config.model.dtype, ranks.device)
        base = load_base(config, start, dtype, ranks.device, len(bundle.tokenizer), classifier=True)
        model = make_trainable(base, config, start, run.say, skips_unmatched_patterns=True)
    scale = ScoreScale(*(state.get("value_scale") or origin.scale or ()))
    set_score_scale(plain_model(model).config, scale)
    weights = checkpoint_model.trained_weights(path / CRITIC, model, config)
    if config.lora.enabled:  # PEFT reads no scale
        weights = with_scaled_head(weights, model, scale.factor)
    writer = ModelWriter(checkpoint_model.as_recorded(bundle, manifest), origin.path if config.lora.enabled else None)
    writer.with_base_digests(ranks).write(folder, weights, model)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
