"""Check the places to which a command writes, before anything is read from them or created."""

from __future__ import annotations

import os
from datetime import datetime

from rlhf_cli.common.notices import notify
from rlhf_cli.config.compose import Composed
from rlhf_cli.errors import ConfigError, Problem, require_local
from rlhf_cli.launch.layout import layout
from rlhf_cli.options.schema import flatten

ONE_SECOND = (datetime(2000, 1, 1), datetime(2000, 1, 1, second=1, microsecond=1))


def require_local_outputs(composed: Composed) -> None:
    """Raise ConfigError for an address in place of a directory."""
    for key, value in flatten(composed.values):
        if key == "run_dir" or key.endswith("data.cache_dir"):
            require_local(composed.spelled(key), value)
    require_local("RLHF_CACHE", os.environ.get("RLHF_CACHE"))


def require_common_run_dir(composed: Composed) -> None:
    """Raise ConfigError if several nodes run the command, and each would choose a directory of its own."""
    pattern = composed.origin.run_dir_time
    if (composed.config.run_dir and not pattern) or not layout(getattr(composed.config, "launch", None)).same_command:
        return
    if not pattern:
        raise ConfigError(Problem("run_dir", "is required when several nodes run the same command"))
    problem = "each node reads ${now:...} from its own clock"
    advice = "use a name that they share, such as runs/${oc.env:SLURM_JOB_ID}"
    if len({time.strftime(pattern) for time in ONE_SECOND}) > 1:
        raise ConfigError(Problem("run_dir", f"{problem}, so they would not find each other; {advice}"))
    notify("timed_run_dir", f"run_dir: {problem}, so they may not find each other; {advice}")
