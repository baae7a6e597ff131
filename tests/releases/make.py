"""Store tiny runs and the interface of a release for tests/releases/test_releases.py.

    python -m tests.releases.make RELEASE

Run it from the project's root, once for each release, and commit tests/releases/RELEASE.tar.xz. The release's commit
is read from the table in CONTRIBUTING.md. Install the DeepSpeed that the release locked in
scripts/tested-versions.txt first. It takes about five minutes.
"""

from __future__ import annotations

import io
import json
import os
import random
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from tests.releases import ANNOTATE, DRAFT, FOLDER, ROOT_PLACEHOLDER, judge
from tests.support.agent_cases import write_agents
from tests.support.image_families import write_image, write_image_model
from tests.support.studies import ask, draft, judgement
from tests.support.tool_cases import write_calling_policy, write_tools

WORDS = ["red", "green", "blue", "cat", "dog", "bird", "runs", "sleeps", "sings", "here", "there", "today"]
# Not needed to resume or to read a run, and they name the host.
OMITTED = {"logs", "tensorboard", "plots", "__pycache__", ".lock"}
EVALUATED = ("ppo_evaluated", "raft_evaluated")

# Nothing stops `score` at a fixed row, so its reward function copies the run directory when two parts are written.
REWARD = """import glob, os, shutil

def brevity(prompts, responses):
    if len(glob.glob("runs/score/.*/*/part_*.jsonl")) == 2 and not os.path.exists("runs/score_half"):
        shutil.copytree("runs/score", "runs/score_half")
    return [-len(response) / 100 for response in responses]
"""
# The signature fits two conventions, so a run finds out by trying that this function needs message lists.
MESSAGES_REWARD = """def length(prompts, completions, **columns):
    return [len(completion[0]["content"]) / 100 for completion in completions]
"""


def write_data(work: Path) -> None:
    generator = random.Random(0)

    def text() -> str:
        return " ".join(generator.choices(WORDS, k=generator.randint(2, 5)))

    layouts = {
        "sft": ["prompt", "response"],
        "dolly": ["instruction", "context", "response"],
        "solution": ["question", "answer", "solution"],
        "pairs": ["prompt", "chosen", "rejected"],
        "prompts": ["prompt"],
        "text": ["text"],
    }
    for name, columns in layouts.items():
        rows = [{column: text() for column in columns} for _ in range(32)]
        (work / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    (work / "reward.py").write_text(REWARD)
    tasks = [{"prompt": f"Task {number}.", "start": number % 3} for number in range(12)]
    (work / "tasks.jsonl").write_text("".join(json.dumps(row) + "\n" for row in tasks))
    write_tools(work)
    write_agents(work)
    write_calling_policy(work / "caller", hidden_size=16, num_layers=1)
    (work / "messages_reward.py").write_text(MESSAGES_REWARD)
    images = [Path(write_image(work, seed).path).name for seed in range(4)]
    rows = [{"prompt": text(), "response": text(), "images": [images[number % 4]]} for number in range(16)]
    (work / "images.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    write_image_model(work / "vision", hidden_size=16, intermediate_size=16, num_hidden_layers=1)


def commands() -> dict[str, list[str]]:
    """Run name -> command line. Training runs keep a checkpoint from halfway, from which the tests resume."""
    held_out = "data.validation_split_percentage=25 train.micro_batch_size=4 train.keep_checkpoints=2"
    steps = f"{held_out} train.max_steps=4 train.save_every=2 train.global_batch_size=4"
    sft = f"sft {steps} generation.num_prompts=1 generation.max_new_tokens=4"
    tiny = "model.arch.hidden_size=16 model.arch.num_layers=1 model.arch.num_heads=2 model.tokenizer.vocab_size=300"
    sources = "reward.sources=[{path:runs/merge},{type:function,path:reward.py,function:brevity}]"
    prompts = "data.path=prompts.jsonl generation.max_new_tokens=4"
    rl = f"model.path=runs/sft {prompts} {sources} {held_out} train.save_every=1 train.eval_every=2"
    ppo = f"{rl} ppo.num_iterations=2 ppo.rollout_batch_size=8 ppo.num_mini_batches=2"
    ptx = "ppo.ptx.coef=0.1 ppo.ptx.batch_size=4 ppo.ptx.data.path=text.jsonl ppo.ptx.data.max_length=32"
    tasks = "data.path=tasks.jsonl generation.max_new_tokens=160 environment.max_turns=3"
    episodes = f"model.path=caller {tasks} train.save_every=1"
    tools = "environment.tools=[{path:tools.py,function:add}]"
    results = "reward.sources=[{type:function,path:tools.py,function:results}]"
    counter = "environment.path=tools.py environment.factory=Counter"
    groups = "ppo.num_iterations=2 ppo.rollout_batch_size=16 ppo.samples_per_prompt=4 logging.log_samples_every=1"
    # Many steps per iteration, so that `interrupt_raft` can stop the run between two of them.
    selection = "raft.num_iterations=2 raft.batch_size=8 raft.top_fraction=0.25 raft.epochs=40 optim.lr=3e-4"
    # Without held-out prompts, model/ holds the last policy and not the best one.
    selection += " train.global_batch_size=4 train.micro_batch_size=4 data.validation_split_percentage=0"
    graded = f"reward.sources=[{{type:judge,url:'{judge.URL}',model:mock,temperature:0}}]"
    compared = f"evaluate.judge.url={judge.URL} evaluate.judge.model=mock"
    distill = "distill.teacher=runs/teacher distill.num_iterations=2 distill.batch_size=8 distill.num_mini_batches=2"
    # There are more slots than a batch has responses, so that some of the next batch are finished and some begun.
    lag = "ppo.lag=1 generation.batch_size=20 data.path=tasks.jsonl generation.max_new_tokens=6"
    messages = "reward.sources=[{type:function,path:messages_reward.py,function:length}]"
    vision = "model.path=vision data.path=images.jsonl lora.enabled=true lora.r=2 optim.lr=0.01"
    brevity = "reward.sources=[{type:function,path:reward.py,function:brevity}]"
    agent = "environment.agent=own_agents.py:reward environment.extra_prompt_tokens=64 ppo.lag=1"
    # Enough responses for a significant finding.
    many = "ppo.num_iterations=2 ppo.rollout_batch_size=64 ppo.samples_per_prompt=8"
    # The default checkpoints and selection, and enough iterations for `interrupt_evaluated`.
    evaluated = f"model.path=runs/sft {prompts} reward.sources=[{{path:runs/merge}}] optim.lr=0.01"
    evaluated += " data.validation_split_percentage=50 train.eval_every=1"
    lines = {
        "sft": f"{sft} conf=quickstart data.path=sft.jsonl {tiny}",
        "dolly": f"{sft} model.path=runs/sft data.path=dolly.jsonl",
        "solution": f"{sft} model.path=runs/sft data.path=solution.jsonl",
        "rm": f"rm conf=quickstart model.path=runs/sft data.path=pairs.jsonl {steps} lora.r=2",
        "merge": "merge-lora merge.adapter=runs/rm",
        "dpo": f"dpo model.path=runs/sft data.path=pairs.jsonl {steps}",
        "ppo": f"ppo {ppo} {ptx}",
        "grpo": f"grpo {ppo} ppo.samples_per_prompt=4",
        "raft": f"raft {rl} raft.num_iterations=2 raft.batch_size=8 raft.top_fraction=0.5 train.global_batch_size=4",
        "score": f"score data.path=pairs.jsonl {sources} reward.batch_size=1",
        "generate": f"generate model.path=runs/sft {prompts} data.limit=4",
        "evaluate": f"evaluate evaluate.policies=[runs/sft,runs/raft] {prompts} data.limit=4 {sources}",
        "grpo_tools": f"grpo {episodes} {held_out} {groups} {tools} {results}",
        "raft_environment": f"raft {episodes} {selection} {counter}",
        "grpo_judge": f"grpo model.path=runs/sft {prompts} {held_out} train.save_every=1 {groups} {graded}",
        "evaluate_judge": f"evaluate evaluate.policies=[caller,runs/raft_environment] {tasks} {counter} {compared}",
        "kto": f"kto model.path=runs/sft data.path=pairs.jsonl {steps} optim.lr=0.003",
        "teacher": f"{sft} model.path=runs/sft data.path=sft.jsonl optim.lr=0.03",
        "distill": f"distill model.path=runs/sft {prompts} {held_out} train.save_every=1 {distill} optim.lr=0.003",
        "grpo_lag": f"grpo model.path=caller {lag} {held_out} train.save_every=1 {groups} {messages}",
        "sft_images": f"{sft} {vision}",
        "grpo_images": f"grpo {vision} generation.max_new_tokens=4 {held_out} train.save_every=1 {groups} {brevity}",
        "export": "export model.path=runs/sft export.format=hf",
        "rm_head": f"rm model.path=runs/sft data.path=pairs.jsonl {steps} train.eval_every=1 lora=r16 lora.r=2",
        "grpo_agent": f"grpo {episodes} {held_out} {groups} {agent}",
        "grpo_findings": f"grpo model.path=runs/sft {prompts} {held_out} train.save_every=1 {many} {brevity}",
        "score_probes": f"score data.path=pairs.jsonl {brevity} score.probes=true",
        "ppo_evaluated": f"ppo {evaluated} ppo.num_iterations=10 ppo.rollout_batch_size=16 ppo.missing_eos=none",
        "raft_evaluated": f"raft {evaluated} raft.num_iterations=10 raft.batch_size=8 raft.missing_eos=none",
    }
    return {name: [*line.split(), f"run_dir=runs/{name}"] for name, line in lines.items()}


def interrupt(name: str, run_dir: Path, trigger: str, environment: dict[str, str]) -> int:
    """Repeat a run in `run_dir`, stop it soon after it creates the path `trigger`, and keep its newest checkpoint.

    Returns:
        The number of that checkpoint.
    """
    command = [sys.executable, "-m", "rlhf_cli", *commands()[name], f"run_dir=runs/{run_dir.name}"]
    with subprocess.Popen(command, cwd=run_dir.parent.parent, env=environment) as process:
        while process.poll() is None and not (run_dir / trigger).exists():
            time.sleep(0.005)
        time.sleep(0.1)
        process.terminate()
    *earlier, newest = sorted(run_dir.glob("checkpoints/step_*"))
    for checkpoint in earlier:
        shutil.rmtree(checkpoint)
    return int(newest.name.removeprefix("step_"))


def interrupt_evaluated(name: str, work: Path, environment: dict[str, str]) -> None:
    """Repeat a run in runs/NAME_half, and stop it after several of its held-out evaluations."""
    run_dir = work / f"runs/{name}_half"
    interrupt(name, run_dir, "samples/eval_00000003.jsonl", environment)
    assert not (run_dir / "samples/eval_00000009.jsonl").exists(), f"{name} was stopped too late"


def interrupt_raft(work: Path, environment: dict[str, str]) -> None:
    """Repeat `raft_environment` in runs/raft_half, and stop it while it trains in its second iteration."""
    step = interrupt("raft_environment", work / "runs/raft_half", "samples/iteration_02", environment)
    # An iteration has 80 steps: 40 epochs over two batches.
    assert 80 < step < 160, f"not stopped within iteration 2, but at step {step}"


def interrupt_annotation(work: Path, environment: dict[str, str]) -> None:
    """Annotate in runs/annotate_half, and stop after one judgement and a draft for the next item."""
    rows = [{"prompt": prompt, "response": response} for prompt in WORDS[:3] for response in WORDS[3:5]]
    (work / "responses.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    command = [sys.executable, "-m", "rlhf_cli", *ANNOTATE.split()]
    with subprocess.Popen(command, cwd=work, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            address = next(found[0] for line in process.stdout if (found := re.search(r"http://\S+", line)))
            state = ask(address, "judge", judgement(ask(address).state, {"ranks": [1, 2], "verdict": "better"})).state
            assert ask(address, "draft", draft(state, DRAFT)).status == 200
        finally:
            process.terminate()
            process.communicate()


def make_runs(tree: Path, work: Path, variables: dict[str, str]) -> None:
    environment = os.environ | variables | {"PYTHONPATH": str(tree), "RLHF_CACHE": "cache", "CUDA_VISIBLE_DEVICES": ""}
    succeeded = {}
    for name, command in commands().items():
        process = subprocess.run([sys.executable, "-m", "rlhf_cli", *command], cwd=work, env=environment, check=False)
        if process.returncode == 0:
            succeeded[name] = command
        else:
            print(f"omitted: {name}, which this release rejects")
    if "raft_environment" in succeeded:
        interrupt_raft(work, environment)
    for name in succeeded.keys() & EVALUATED:
        interrupt_evaluated(name, work, environment)
    interrupt_annotation(work, environment)
    (work / "commands.json").write_text(json.dumps(succeeded))
    with (work / "interface.json").open("w") as file:
        subprocess.run([sys.executable, FOLDER / "interface.py"], cwd=work, env=environment, stdout=file, check=True)


def prune(runs: Path) -> None:
    """Remove the weights that no test reads, which are most of the archive."""
    for run_dir in runs.iterdir():
        unused = sorted(run_dir.glob("checkpoints/step_*"))[1:]
        unused += [run_dir / name for name in ("critic", "last_policy", "best_policy", "last_sound_policy")]
        if run_dir.name in ("dolly", "solution", "dpo", "grpo", "grpo_tools", "grpo_judge", "kto", "grpo_lag"):
            unused.append(run_dir / "model")
        if run_dir.name in ("raft_environment", "teacher", *EVALUATED):  # no test resumes these
            unused.append(run_dir / "checkpoints")
        for folder in unused:
            shutil.rmtree(folder, ignore_errors=True)


def pack(work: Path, target: Path) -> None:
    # Its binary files hold absolute paths, which `unpack` cannot restore. A run rebuilds it from the images.
    shutil.rmtree(work / "cache/images", ignore_errors=True)
    with tarfile.open(target, "w:xz") as archive:
        for path in sorted(work.rglob("*")):
            relative = path.relative_to(work)
            if path.is_file() and not OMITTED & set(relative.parts):
                content = path.read_bytes().replace(bytes(work), ROOT_PLACEHOLDER)
                member = tarfile.TarInfo(str(relative))
                member.size = len(content)
                archive.addfile(member, io.BytesIO(content))


def commit_of(release: str) -> str:
    page = (FOLDER.parent.parent / "CONTRIBUTING.md").read_text()
    commits = dict(re.findall(r"(?m)^\| ([\d.]+) \| `(\w+)` \|$", page))
    if release not in commits:
        sys.exit(f"add {release} to the table of releases in CONTRIBUTING.md first; it has {', '.join(commits)}")
    return commits[release]


def check_out(release: str, tree: Path) -> None:
    sources = subprocess.run(["git", "archive", commit_of(release)], capture_output=True, check=True).stdout
    tree.mkdir()
    subprocess.run(["tar", "-x", "-C", tree], input=sources, check=True)


def main(release: str) -> None:
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder).resolve() / "tree"
        work = tree.with_name("work")
        work.mkdir()
        check_out(release, tree)
        write_data(work)
        with judge.mock_judge() as mock:
            make_runs(tree, work, mock.variables)
        prune(work / "runs")
        pack(work, FOLDER / f"{release}.tar.xz")


if __name__ == "__main__":
    main(sys.argv[1])
