"""A scheduler's signal to a program that trains through the Python API."""

import json
import os
import signal
import threading

import pytest

from rlhf_cli import api
from rlhf_cli.errors import RunFailed
from rlhf_cli.launch import job, launcher
from rlhf_cli.store.manifest import read_manifest
from tests.support.launch_case import ROOT, until


def test_the_callers_handler_is_called_after_saving_and_restored(tmp_path, monkeypatch):
    run_dir = tmp_path / "run"
    seen = []

    def run_fake_rank(where, launch):
        (where / "config.yaml").write_text("do: train")
        (where / "manifest.json").write_text(json.dumps({"status": "running"}))
        return launcher.run_job(where, launch, "tests.support.launch_worker")

    def preempt():
        until((run_dir / "in_loop_0").exists)
        os.kill(os.getpid(), signal.SIGUSR2)

    def requeue(signum, frame):
        seen.append((signum, (run_dir / "saved_0").exists(), read_manifest(run_dir)["status"]))

    monkeypatch.chdir(ROOT)
    monkeypatch.setattr(job, "run_job", run_fake_rank)
    (tmp_path / "rows.jsonl").write_text('{"text": "a"}\n')
    config = api.compose("sft", ["model=small_llama", f"data.path={tmp_path}/rows.jsonl", f"run_dir={run_dir}"])
    previous = signal.signal(signal.SIGUSR2, requeue)
    try:
        threading.Thread(target=preempt, daemon=True).start()
        with pytest.raises(RunFailed, match="143"):
            api.sft(config)
        assert signal.getsignal(signal.SIGUSR2) is requeue
    finally:
        signal.signal(signal.SIGUSR2, previous)
    assert seen == [(signal.SIGUSR2, True, "interrupted")]
