"""Run the command line from an edited copy of the project."""

import os
import subprocess

from tests.support.command_line import RLHF


def rlhf(checkout, *words, exit_code=0):
    env = os.environ | {"PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    done = subprocess.run([*RLHF, *words], cwd=checkout, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == exit_code, done.stdout + done.stderr
    return done.stdout + done.stderr
