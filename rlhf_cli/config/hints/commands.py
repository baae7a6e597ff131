"""Hints for commands that `rlhf` does not have."""

from __future__ import annotations

from collections.abc import Collection

from rlhf_cli.config.hints.lookup import is_typo

# What to run instead, for the names of other tools.
INSTEAD = {
    "rlhf sft": "finetune fine-tune tune lora qlora",
    "rlhf sft model.init=scratch": "pretrain pt",
    "rlhf rm": "reward reward-model reward-modeling",
    "rlhf dpo dpo.loss=ipo": "ipo",
    "rlhf dpo dpo.loss=simpo": "simpo",
    "rlhf dpo dpo.loss=orpo": "orpo",
    "rlhf grpo method=dapo": "dapo",
    "rlhf grpo method=gspo": "gspo",
    "rlhf grpo method=dr_grpo": "dr-grpo drgrpo",
    "rlhf grpo grpo.advantage=rloo": "rloo",
    "rlhf ppo ppo.advantage=reinforce++": "reinforce reinforce++",
    "rlhf distill": "distillation gkd kd",
    "rlhf raft": "rejection-sampling best-of-n",
    "rlhf merge-lora": "merge",
    "rlhf evaluate": "eval test compare",
    "rlhf generate": "gen infer inference predict sample",
    "rlhf export": "convert quantize gguf push upload push-to-hub",
    "rlhf check-gpu": "env",
    "rlhf --version": "version -v",
}
EXPLAINED = {
    "is not supported; `rlhf dpo dpo.loss=simpo` or `dpo.loss=orpo` trains on pairs without a reference": "cpo",
    "is not supported; `rlhf kto` trains on responses that are labeled good or bad": "bco",
    "is not supported; `rlhf raft` and `rlhf ppo` train on the policy's own responses": "online-dpo nash-md xpo",
    "is not supported; `rlhf rm` trains a model that scores whole responses": "prm",
    "is not supported; `rlhf export` prepares a model for llama.cpp, Ollama or vLLM, and `rlhf chat RUN` tries it in"
    " the terminal": "serve server api deploy vllm-serve webchat",
    "is not a command; each method has its own: `rlhf sft`, `rlhf dpo`, `rlhf grpo`, `rlhf ppo`, `rlhf raft` or"
    " `rlhf rm`": "train run fit rl",
    "is not a command; repeat the command that started the run, with its run_dir, to resume it": "resume continue",
}


def unknown_command(name: str, commands: Collection[str]) -> str:
    """The message for `rlhf NAME`."""
    word = name.lower().replace("_", "-")
    for explanation, names in EXPLAINED.items():
        if word in names.split():
            return f"{name!r} {explanation}"
    for instead, names in INSTEAD.items():
        if word in names.split():
            return f"unknown command {name!r}; use `{instead}`"
    available = f"commands: {', '.join(commands)}"
    if name.startswith("-") or "=" in name:
        return f"the command must come before {name.partition('=')[0]!r}; {available}"
    close = [command for command in commands if word == command]
    close += [command for command in commands if is_typo(word, command) or (len(word) > 2 and command.startswith(word))]
    hint = f"did you mean {close[0]}? " if close else ""
    return f"unknown command {name!r}; {hint}{available}"
