"""Store tiny runs whose checkpoints have other parameters than a new run's, made by the releases that wrote such.

python -m tests.releases.layouts
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model

from tests.releases import FOLDER, LAYOUTS
from tests.releases.make import check_out, pack
from tests.support.families import family_model, write_family
from tests.support.family_runs import ROWS
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import tiny_tokenizer

SMALL = {"hidden_size": 16, "intermediate_size": 16}
FAMILIES = {
    "qwen3_5": SMALL,
    "gemma3": SMALL,
    "glm4_moe": SMALL | {"moe_intermediate_size": 8},
    "qwen3_moe": SMALL | {"moe_intermediate_size": 8},
    "granitemoehybrid": SMALL | {"shared_intermediate_size": 8, "mamba_n_heads": 4},
    "llama": SMALL,
}
STEPS = "train.max_steps=4 train.save_every=2 train.eval_every=2 train.global_batch_size=4 data.max_length=64"
SFT = f"sft data.path=sft.jsonl data.eval_path=sft.jsonl generation.num_prompts=0 {STEPS}"
RM = f"rm data.path=pairs.jsonl data.eval_path=pairs.jsonl {STEPS}"
PPO = (
    "ppo data.path=prompts.jsonl data.max_prompt_length=40 generation.max_new_tokens=4 train.save_every=1"
    " ppo.num_iterations=2 ppo.rollout_batch_size=8 reward.sources=[{type:function,path:reward.py,function:codes}]"
)
LORA = "lora.enabled=true lora.r=2"
COMMON = "optim.lr=0.01 optim.weight_decay=0.1 train.micro_batch_size=4 train.keep_checkpoints=2"
REWARD = "def codes(prompts, responses):\n    return [sum(map(ord, response)) % 7 for response in responses]\n"
# Run name -> the release that makes it, and its command.
RUNS = {
    "text_only": ("0.2.0", f"{SFT} model.path=qwen3_5"),
    "text_only_lora": ("0.2.0", f"{SFT} model.path=qwen3_5 {LORA}"),
    "text_only_ppo": ("0.2.0", f"{PPO} model.path=qwen3_5 {LORA}"),
    "towers": ("0.2.0", f"{SFT} model.path=gemma3"),
    "towers_lora": ("0.2.0", f"{SFT} model.path=gemma3 {LORA}"),
    "fused_experts": ("0.2.0", f"{SFT} model.path=glm4_moe {LORA}"),
    "no_experts": ("0.2.0", f"{RM} model.path=qwen3_moe {LORA}"),
    "mamba": ("0.2.0", f"{SFT} model.path=granitemoehybrid {LORA}"),
    "no_rows": ("0.3.0", f"{SFT} model.path=llama {LORA}"),
    "peft_rows": ("0.3.0", f"{SFT} model.path=rows_adapter lora.enabled=true"),
    "added_pad": ("0.1.0", f"{SFT} model.path=unpadded data.template=none"),
}


def write_inputs(work: Path) -> None:
    write_rows(work / "sft.jsonl", [{"prompt": prompt, "response": chosen} for prompt, chosen, _ in ROWS])
    write_rows(work / "pairs.jsonl", [dict(zip(("prompt", "chosen", "rejected"), row, strict=True)) for row in ROWS])
    write_rows(work / "prompts.jsonl", [{"prompt": prompt} for prompt, _, _ in ROWS])
    (work / "reward.py").write_text(REWARD)
    for name, changes in FAMILIES.items():
        write_family(work / name, name, **changes)

    tokenizer = tiny_tokenizer()
    llama = family_model("llama", **SMALL)
    llama.lm_head.weight.data[-1] = llama.lm_head.weight.data[tokenizer.eos_token_id]  # EOS counts as untrained
    llama.save_pretrained(work / "llama")
    settings = LoraConfig(task_type="CAUSAL_LM", r=2, target_modules=["q_proj"], trainable_token_indices=[4, 5])
    adapter = get_peft_model(llama, settings)
    adapter.active_peft_config.base_model_name_or_path = "llama"  # `unpack` would change an absolute path
    adapter.save_pretrained(work / "rows_adapter", save_embedding_layers=False)

    family_model("llama", **SMALL, vocab_size=len(tokenizer), pad_token_id=None).save_pretrained(work / "unpadded")
    unpadded = tiny_tokenizer()
    unpadded.pad_token = None
    unpadded.save_pretrained(work / "unpadded")


def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        root = Path(folder).resolve()
        work = root / "work"
        work.mkdir()
        torch.manual_seed(0)
        write_inputs(work)
        commands = {}
        for name, (release, line) in RUNS.items():
            if not (root / release).exists():
                check_out(release, root / release)
            commands[name] = [*line.split(), *COMMON.split(), f"run_dir=runs/{name}"]
            variables = {"PYTHONPATH": str(root / release), "RLHF_CACHE": str(root / "cache")}
            command = [sys.executable, "-m", "rlhf_cli", *commands[name]]
            subprocess.run(command, cwd=work, env=os.environ | variables | {"CUDA_VISIBLE_DEVICES": ""}, check=True)
            shutil.rmtree(max(work.glob(f"runs/{name}/checkpoints/step_*")))
        (work / "commands.json").write_text(json.dumps(commands))
        pack(work, FOLDER / f"{LAYOUTS}.tar.xz")


if __name__ == "__main__":
    main()
