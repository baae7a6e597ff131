"""Record the scores that a release gives with the functions of `cell_rewards.py`, on CSV, Excel and JSONL rows.

python -m tests.releases.cell_scores RELEASE...
"""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.releases import FOLDER, cell_rewards
from tests.releases.make import commit_of
from tests.support.tables import write_table

SCORES = FOLDER / "cell_scores.jsonl"
TABLE = [
    ["prompt", "response", "target", "weight", "refuse", "limit", "gold", "version", "count"],
    ["2+2", "4", 4, 0.5, False, 4, "4", "3.10", "4"],
    ["3+4", "7", 7, 1.25, True, None, "", "3.20", "0"],
    ["5+5", "9", 10, -2.5, False, 0, "ten", "3.10", "ten"],
]


def functions(release, suffix):
    """The functions that suit the types which the release passes."""
    version = tuple(map(int, release.split(".")))
    prefixes = ("text_",) if version < (0, 6, 0) else ("text_", "value_")
    if suffix == ".jsonl" or version == (0, 6, 0):
        prefixes = ("value_", "text_mixed")
    return [name for name in vars(cell_rewards) if name.startswith(prefixes)]


def record(release, work):
    """Yield a line for each type of file that the release reads."""
    sources = subprocess.run(["git", "archive", commit_of(release)], capture_output=True, check=True).stdout
    subprocess.run(["tar", "-x", "-C", work], input=sources, check=True)
    reads_excel = any('".xlsx": read' in file.read_text() for file in work.glob("rlhf_cli/data/**/*.py"))
    for suffix in (".csv", ".jsonl", *[".xlsx"] * reads_excel):
        names = functions(release, suffix)
        listed = [f"{{type: function, path: {cell_rewards.__file__}, function: {n}, name: {n}}}" for n in names]
        words = [f"data.path={write_table(work / f'rows{suffix}', TABLE)}", f"reward.sources=[{', '.join(listed)}]"]
        variables = os.environ | {"PYTHONPATH": str(work), "RLHF_CACHE": str(work / "cache")}
        command = [sys.executable, "-m", "rlhf_cli", "score", *words, f"run_dir=run{suffix}"]
        subprocess.run(command, cwd=work, env=variables, check=True)
        rows = [json.loads(line) for line in (work / f"run{suffix}/scores.jsonl").read_text().splitlines()]
        scores = {name: [row["by_source"][name] for row in rows] for name in names}
        yield json.dumps({"release": release, "suffix": suffix, "scores": scores})


def main(releases):
    for release in releases:
        lines = [line for line in SCORES.read_text().splitlines() if json.loads(line)["release"] != release]
        with tempfile.TemporaryDirectory() as work:
            SCORES.write_text("\n".join([*lines, *record(release, Path(work))]) + "\n")


if __name__ == "__main__":
    main(sys.argv[1:])
