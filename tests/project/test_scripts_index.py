"""scripts/README.md lists every script and benchmark."""

import re

from tests.support.pipeline_scripts import SCRIPTS


def test_every_script_has_one_row():
    index = (SCRIPTS / "README.md").read_text(encoding="utf-8")
    listed = re.findall(r"(?m)^\| \[.+?\]\((.+?)\) \|", index)
    files = [*SCRIPTS.iterdir(), *(SCRIPTS / "benchmarks").iterdir()]
    scripts = [str(file.relative_to(SCRIPTS)) for file in files if file.suffix in (".py", ".sh", ".txt")]
    assert sorted(path for path in listed if not path.endswith("/")) == sorted(scripts)
    assert [target for target in re.findall(r"\]\((.+?)\)", index) if not (SCRIPTS / target).exists()] == []
