"""In any stack of layers the later one wins, whatever the kind of either, or the user gets a message."""

import random
from pathlib import Path

import pytest
import yaml

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.recipes import group_config
from rlhf_cli.errors import ConfigError
from rlhf_cli.options.schema import flatten

# In the order of precedence.
FILES = ["common", "main", "first", "second"]
PLACES = [*((name, part) for name in FILES for part in ("defaults", "top", "stage")), ("shared", ""), ("stage", "")]
PRESETS = {"lora": ["none", "none", "r16", "qlora"], "deepspeed": ["zero2", "zero3"]}
OPTIONS = {
    "lora.enabled": [False, False, True],
    "lora.r": [4, 8],
    "lora.alpha": [2, 6],
    "deepspeed.json.zero_optimization.stage": [1, 2],
    "train.seed": [1, 2, 3],
}


def draw_stack(rng):
    """Return two to four places, each with its presets and options."""
    stack = {}
    for place in sorted(rng.sample(PLACES, rng.randint(2, 4)), key=PLACES.index):
        pool = PRESETS if place[1] == "defaults" else PRESETS | OPTIONS
        stack[place] = {key: rng.choice(pool[key]) for key in rng.sample(list(pool), rng.randint(1, 2))}
        if place[1] in ("top", "stage") and rng.random() < 0.05:
            stack[place] = {"lora": None}
    return stack


def command(stack, rng):
    """Write the files of a stack, and return its arguments."""
    for name in FILES:
        # Hydra lets only one file list a group, and the others override it.
        prefix = "" if name == "common" else "override /"
        presets = [{prefix + group: choice} for group, choice in stack.get((name, "defaults"), {}).items()]
        content = {"defaults": ["common"] * (name == "main") + presets + ["_self_"]} | stack.get((name, "top"), {})
        if (name, "stage") in stack:
            content["stages"] = {"sft": stack[name, "stage"]}
        path = Path(f"{name}.yaml" if name in ("common", "main") else f"{name}/experiment.yaml")
        path.parent.mkdir(exist_ok=True)
        path.write_text("# @package _global_\n" + yaml.safe_dump(content))
    words = [f"{key}={value}" for key, value in stack.get(("shared", ""), {}).items()]
    words += [f"stages.sft.{key}={value}" for key, value in stack.get(("stage", ""), {}).items()]
    rng.shuffle(words)
    return ["conf=main.yaml", "+first=experiment", "+second=experiment", *words]


def reference(stack, defaults):
    """A preset replaces the earlier one of its group, and a LoRA option implies its switch."""
    steps = [("deepspeed", dict(flatten(group_config("deepspeed", "auto"))))]
    for layer in stack.values():
        if layer == {"lora": None}:
            steps = [(group, {k: v for k, v in values.items() if not k.startswith("lora.")}) for group, values in steps]
            continue
        if layer.keys() & {"lora.r", "lora.alpha"}:
            steps.append((None, {"lora.enabled": True}))
        for group in layer.keys() & PRESETS:
            steps = [step for step in steps if step[0] != group]
            steps.append((group, dict(flatten(group_config(group, layer[group])))))
        steps.append((None, {key: value for key, value in layer.items() if key in OPTIONS}))
    return defaults | {key: value for _, values in steps for key, value in values.items()}


@pytest.mark.parametrize("seeds", [range(40), pytest.param(range(40, 600), marks=pytest.mark.exhaustive)], ids=str)
def test_the_later_layer_wins(seeds, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    defaults = {key: value for key, value in flatten(compose_stage("sft", []).values) if value != {}}
    wrong = {}
    for seed in seeds:
        rng = random.Random(seed)
        stack = draw_stack(rng)
        try:
            composed = compose_stage("sft", command(stack, rng))
        except ConfigError as error:
            if {"lora": None} not in stack.values() or "null" not in str(error):
                raise
            continue
        assert composed.problems + composed.unread == [], stack
        if {key: value for key, value in flatten(composed.values) if value != {}} != reference(stack, defaults):
            wrong[seed] = stack
    assert wrong == {}
