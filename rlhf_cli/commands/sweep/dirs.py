"""The directories of a sweep's runs: named after the swept values, distinct, and unchanged when values are added.

Different values can give the same name (`a/b` and `a_b`), and are then numbered by their position in the sweep. So
that a number cannot pass to another run, the sweep's directory keeps a record of the names that it has given out.
"""

from __future__ import annotations

import hashlib
import json
import re
from collections import Counter
from collections.abc import Callable
from pathlib import Path

from rlhf_cli.commands.sweep.words import Combination
from rlhf_cli.common.presence import exists, is_file
from rlhf_cli.common.secrets import masked_word
from rlhf_cli.config.spelling import aliased, canonical
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.options.schema import StageInfo
from rlhf_cli.store.policies import SWEEP_NAMES

LONGEST_NAME = 200  # bytes; file systems take 255


def name_runs(stage: StageInfo, base: Path, runs: list[Combination]) -> tuple[list[Path], dict[str, str]]:
    """Choose the directories of the runs in `base`, without writing anything.

    Returns:
        The directories, and the new content of `base / SWEEP_NAMES`: names by the digest of a run's swept values.
    """
    record = _read_record(base / SWEEP_NAMES)
    repeats: Counter[str] = Counter()
    directories = []
    for run, preferred in zip(runs, _preferred_names(stage, base, runs), strict=True):
        values = json.dumps(sorted(canonical(stage, word) for word in run.swept))
        repeats[values] += 1
        digest = hashlib.sha256(f"{values}{repeats[values]}".encode()).hexdigest()  # a URL may hold a password
        if digest not in record:
            name = preferred
            number = 1
            while name in record.values():
                number += 1
                name = f"{preferred}_{number}"
            record[digest] = name
        directories.append(base / record[digest])
    return directories, record


def _read_record(path: Path) -> dict[str, str]:
    if not is_file(path):
        return {}
    try:
        record = json.loads(path.read_bytes())
    except ValueError:
        record = None
    if not (isinstance(record, dict) and all(isinstance(name, str) for name in record.values())):
        raise ConfigError(Problem("run_dir", f"{path} is corrupt; remove it and repeat the sweep's first command"))
    return record


def _preferred_names(stage: StageInfo, base: Path, runs: list[Combination]) -> list[str]:
    """The names that every release gives, and that scripts rely on.

    They say grpo.* or ppo.* as the user does, but a run that was started under the other spelling keeps its directory.
    """

    def named(spelled: Callable[[StageInfo, str], str]) -> list[str]:
        names = [_directory_name([spelled(stage, word) for word in run.varying]) for run in runs]
        return [
            name if name and names.count(name) == 1 else f"{name or 'run'}_{number}"
            for number, name in enumerate(names, start=1)
        ]

    uses_alias = any(canonical(stage, word) != word for run in runs for word in run.varying)
    spellings = (aliased, canonical) if uses_alias else (canonical, aliased)
    pairs = zip(*map(named, spellings), strict=True)
    return [other if exists(base / other) and not exists(base / own) else own for own, other in pairs]


def _directory_name(swept: list[str]) -> str:
    label = " ".join(map(masked_word, swept))
    return re.sub(r"[^\w.=-]+", "_", label).encode()[:LONGEST_NAME].decode(errors="ignore")
