"""Only common/stats/ computes standard errors and quantiles of Student's t."""

import re

import pytest

from tests.support import ROOT

PACKAGE = ROOT / "rlhf_cli"
SPREAD = r"\b(?:p?stdev|std|var|p?variance|deviation|spread)\b"
COUNT = r"\(*(?:len\(|count\b|num_|n\b)"
FORMULAS = re.compile(
    rf"/ (?:(?:math|np|torch)\.sqrt\({COUNT}|{COUNT}[^/,]*\*\* 0\.5)"  # std / sqrt(count)
    rf"|sqrt\(.*(?:{SPREAD}|\(1 - \w+\)).*/ {COUNT}"  # sqrt(variance / count)
    r"|\bsem\(|\b1\.96|/ \(?(?:\d+ \* )?(?:freedom|degrees)\b"
)


@pytest.mark.parametrize(
    "line",
    [
        "kl.std().item() / math.sqrt(count)",
        "stdev(known) / len(known) ** 0.5",
        "np.sqrt(values.var() / len(values))",
        "math.sqrt(p * (1 - p) / (count + 4))",
        "z + (z**3 + z) / (4 * freedom)",
    ],
)
def test_the_usual_formulas_are_recognized(line):
    assert FORMULAS.search(line)


def test_only_stats_computes_standard_errors():
    copies = [
        f"{name}: {line.strip()}"
        for path in PACKAGE.rglob("*.py")
        if not (name := path.relative_to(PACKAGE).as_posix()).startswith("common/stats/")
        for line in path.read_text(encoding="utf-8").splitlines()
        if FORMULAS.search(line)
    ]
    assert not copies, "use rlhf_cli.common.stats.means"
