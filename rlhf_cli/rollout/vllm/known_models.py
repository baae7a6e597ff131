"""Ask an installation of vLLM whether it knows a policy's architecture."""

from __future__ import annotations

import subprocess
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

from rlhf_cli.models.load import load_config, meta_model
from rlhf_cli.rollout.vllm.weights import served_model
from rlhf_cli.store.artifacts import find_readable
from rlhf_cli.store.layout import CONFIG

PROBE = Path(__file__).with_name("probe.py")
REASON_LENGTH = 200


def why_unknown(python: Path, path: str, revision: str | None, with_towers: bool) -> str | None:
    """Why this vLLM cannot build the policy at `path`; None if it can. See `served_model` for `with_towers`."""
    architecture = load_config(*find_readable(path, "policy", weights=False).weights(revision))
    served = served_model(meta_model(architecture), with_towers).config
    reason = _probe(python, served.to_json_string())
    return reason and f"the vLLM of {python} cannot load {path} ({reason[:REASON_LENGTH]})"


@cache
def _probe(python: Path, config: str) -> str | None:
    """Takes as long as importing vLLM, so the checkpoints of one run share the result."""
    with TemporaryDirectory() as folder:
        Path(folder, CONFIG).write_text(config, encoding="utf-8")
        try:
            done = subprocess.run(
                [python, "-I", PROBE, folder], stdin=subprocess.DEVNULL, capture_output=True, text=True, check=False
            )
        except OSError as error:
            return str(error)
    return (done.stderr.strip().rpartition("\n")[2] or f"exit code {done.returncode}") if done.returncode else None
