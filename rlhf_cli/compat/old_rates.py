"""Up to release 0.6.0, PPO and distillation stored their automatic learning rates only in the loop's state."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from rlhf_cli.distributed.checkpoint import saved_state
from rlhf_cli.store.layout import CHECKPOINTS

OPTIONS = {"lr": "optim.lr", "critic_lr": "ppo.critic_lr"}


def stored_rates(run_dir: Path) -> dict[str, float]:
    """Return the rates in a run's checkpoints, by option."""
    for checkpoint in (run_dir / CHECKPOINTS).glob("step_*"):
        with suppress(OSError, ValueError, KeyError, TypeError, AttributeError):  # resuming reports a damaged one
            state = saved_state(checkpoint)
            return {option: state[name] for name, option in OPTIONS.items() if state.get(name)}
    return {}
