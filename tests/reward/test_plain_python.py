"""A reward file may use what a script may use."""

import subprocess
import sys

from rlhf_cli.common.user_code import import_name
from rlhf_cli.reward.function.conventions import read_parameters

WITH_A_TIMEOUT = """
import multiprocessing

def grade(response, results):
    results.append(float(response == "4"))

def reward(prompts, responses):
    with multiprocessing.Manager() as manager:
        results = manager.list()
        process = multiprocessing.Process(target=grade, args=(responses[0], results))
        process.start()
        process.join(60)
        return list(results) or [0.0]
"""
CALL = """
import sys
from rlhf_cli.common.user_code import import_name
print(import_name(sys.argv[1], "reward", "reward", "function")(["2 + 2"], ["4"]))
"""
WITH_LAZY_ANNOTATIONS = """
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

def reward(prompts: Sequence[str], responses: Sequence[str]):
    return [1.0]
"""


def test_a_child_process_finds_the_functions_of_the_file(tmp_path):
    (tmp_path / "grader.py").write_text(WITH_A_TIMEOUT)
    assert subprocess.check_output([sys.executable, "-c", CALL, tmp_path / "grader.py"], text=True) == "[1.0]\n"


def test_annotations_are_not_evaluated(tmp_path):
    (tmp_path / "typed.py").write_text(WITH_LAZY_ANNOTATIONS)
    function = import_name(str(tmp_path / "typed.py"), "reward", "reward", "function")
    assert read_parameters(function).positional == ["prompts", "responses"]
