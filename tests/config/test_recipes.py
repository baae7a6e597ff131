"""Every shipped recipe through its dry run: real architectures, no weights, and the memory that its head claims."""

from __future__ import annotations

import copy
import importlib
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import torch
from transformers import GPT2Config, GPTJConfig, GPTNeoConfig, LlamaConfig, PretrainedConfig, Qwen3Config

from rlhf_cli.config.compose import compose_stage
from rlhf_cli.config.recipes import recipes
from rlhf_cli.launch.job import checked
from rlhf_cli.options.schema import STAGES
from rlhf_cli.training.plan import fit
from tests.support import ROOT
from tests.support.dry_run_inputs import adapter_only, write_model
from tests.support.published_models import GEMMA4_E2B, QWEN3_5_4B
from tests.support.reward_models import write_encoder
from tests.support.simulated_runs import LLAMA3_1_8B, LLAMA3_70B, QWEN3_8B, QWEN3_30B_A3B, QWEN3_32B
from tests.support.stage_cases import write_rows
from tests.support.tiny_models import PLAY, tiny_config, tiny_tokenizer


def llama(hidden_size: int, layers: int, heads: int, intermediate_size: int, **more: Any) -> LlamaConfig:
    shape = {"num_hidden_layers": layers, "num_attention_heads": heads, "intermediate_size": intermediate_size}
    return LlamaConfig(hidden_size=hidden_size, pad_token_id=0, **shape, **more)


ANY_VLLM = "generation.vllm.python=/bin/true"  # a dry run only asks whether it knows the model
TINY = tiny_config()
LLAMA_1B = llama(2048, 22, 32, 5632, num_key_value_heads=4)
LLAMA_7B = llama(4096, 32, 32, 11008)
LLAMA_13B = llama(5120, 40, 40, 13824)
LLAMA3_8B = llama(4096, 32, 32, 14336, num_key_value_heads=8, vocab_size=128256, max_position_embeddings=8192)
SMOLLM2 = llama(576, 30, 9, 1536, num_key_value_heads=3, vocab_size=49152, tie_word_embeddings=True)
NEO_2_7B = GPTNeoConfig(hidden_size=2560, num_layers=32, num_heads=20, attention_types=[[["global", "local"], 16]])
QWEN3_06B = Qwen3Config(
    hidden_size=1024, num_hidden_layers=28, num_attention_heads=16, num_key_value_heads=8, head_dim=128,
    intermediate_size=3072, tie_word_embeddings=True, pad_token_id=0,
)  # fmt: skip


class Case(NamedTuple):
    """model: of model.path (None: the recipe makes one); data: its kind (none: the recipe names a file); reward: kind
    of the reward source that is put in; words: more of the command line."""

    model: PretrainedConfig | None
    data: str
    reward: str = ""
    words: tuple[str, ...] = ()


SHARED = {
    "sft/quickstart": Case(None, ""),
    "sft/shakespeare_bpe sft/shakespeare_word sft/shakespeare_56m": Case(None, "play"),
    "sft/hh_chosen rm/hh_pairs": Case(TINY, "pairs"),
    "sft/hh_rlhf_llama_7b rm/hh_rlhf_llama_7b": Case(LLAMA_7B, "pairs"),
    "sft/hh_rlhf_llama_13b rm/hh_rlhf_llama_13b": Case(LLAMA_13B, "pairs"),
    "sft/alpaca_last_block sft/tldr raft/tldr_rouge": Case(LLAMA_1B, "dialogues"),
    "sft/alpaca_lora sft/alpaca_qlora": Case(LLAMA_7B, "dialogues"),
    "sft/code_codex": Case(NEO_2_7B, "code"),
    "sft/smollm2 sft/instructions grpo/sums_smollm2": Case(SMOLLM2, "dialogues"),
    "sft/calculator grpo/calculator": Case(SMOLLM2, "dialogues"),
    "sft/qwen3": Case(QWEN3_06B, "dialogues"),
    "sft/llama3_8b": Case(LLAMA3_8B, "dialogues"),
    "sft/llama3_8b_128k": Case(LLAMA3_1_8B, "dialogues"),
    "sft/qwen3_30b_a3b_lora": Case(QWEN3_30B_A3B, "dialogues"),
    "dpo/smollm2": Case(SMOLLM2, "pairs"),
    "dpo/qwen3": Case(QWEN3_06B, "pairs"),
    "dpo/llama3_8b": Case(LLAMA3_8B, "pairs"),
    "rm/quickstart": Case(TINY, ""),
    "rm/hh_rlhf_gpt_neo_1_3b": Case(GPTNeoConfig(), "pairs"),
    "rm/hh_rlhf_gpt_neo_2_7b": Case(NEO_2_7B, "pairs"),
    "rm/instructgpt_kwise": Case(GPTJConfig(), "rankings"),
    "rm/shakespeare_sentiment": Case(TINY, "labels"),
    "ppo/quickstart raft/quickstart": Case(TINY, "", "model"),
    "ppo/hh_pairs raft/hh_pairs": Case(TINY, "pairs", "model"),
    "ppo/shakespeare_happy raft/shakespeare_happy": Case(TINY, "play", "classifier"),
    "ppo/hh_rlhf_llama_7b": Case(LLAMA_7B, "pairs", "adapter", ("reward.normalize=false",)),
    "ppo/instructgpt_ptx": Case(LLAMA_1B, "dialogues", "model", ("ppo.ptx.data.path=play.txt",)),
    "ppo/imdb_sentiment": Case(GPT2Config(), "play", "encoder"),
    "grpo/gsm8k_qwen3": Case(QWEN3_06B, "maths"),
    "sft/qwen3_5": Case(QWEN3_5_4B, "dialogues"),
    "dpo/qwen3_5": Case(QWEN3_5_4B, "pairs"),
    "grpo/gsm8k_qwen3_5": Case(QWEN3_5_4B, "maths"),
    "sft/gemma4": Case(GEMMA4_E2B, "dialogues"),
    "dpo/gemma4": Case(GEMMA4_E2B, "pairs"),
    "grpo/gsm8k_gemma4": Case(GEMMA4_E2B, "maths"),
    "grpo/qwen3_8b grpo/qwen3_8b_lora": Case(QWEN3_8B, "maths", words=(ANY_VLLM,)),
    "sft/qwen3_8b": Case(QWEN3_8B, "dialogues"),
    "rm/qwen3_8b": Case(QWEN3_8B, "pairs"),
    "ppo/qwen3_8b raft/qwen3_8b": Case(QWEN3_8B, "pairs", "model", (ANY_VLLM,)),
    "grpo/qwen3_32b_lora": Case(QWEN3_32B, "maths", words=(ANY_VLLM,)),
    "grpo/qwen3_30b_a3b_lora": Case(QWEN3_30B_A3B, "maths", words=(ANY_VLLM,)),
    "dpo/llama3_70b_lora": Case(LLAMA3_70B, "pairs"),
    "raft/hh_rlhf_llama_7b": Case(LLAMA_7B, "pairs", "model"),
}
CASES = {recipe: case for names, case in SHARED.items() for recipe in names.split()}
SHOWN = {
    "sft/hh_rlhf_llama_7b": "6,738,415,616 parameters",
    # 6,607,343,616 without the lm_head (32000 x 4096); 39,976,960 in the adapter, 2 x 4096 in both heads
    "rm/hh_rlhf_llama_7b": "6,647,328,768 parameters, 39,981,056 trained",
    "rm/hh_rlhf_llama_13b": "64 rows per step = 4 pairs x 8 ranks x 2 accumulation",
}


def test_every_recipe_has_a_case() -> None:
    assert set(CASES) == {f"{stage.key}/{recipe.name}" for stage in STAGES.values() for recipe in recipes(stage)}


@pytest.mark.parametrize("recipe", CASES)
@pytest.mark.exhaustive_cases(
    "sft/shakespeare_56m",
    "sft/instructions",
    "sft/calculator",
    "sft/llama3_8b",
    "sft/alpaca_lora",
    "sft/qwen3_5",
    "rm/hh_rlhf_gpt_neo_2_7b",
    "dpo/qwen3",
    "dpo/qwen3_5",
    "dpo/gemma4",
    "grpo/sums_smollm2",
    "grpo/gsm8k_gemma4",
    "sft/hh_rlhf_llama_13b",
    "sft/qwen3_8b",
    "raft/qwen3_8b",
    "grpo/qwen3_8b_lora",
    "grpo/qwen3_32b_lora",
)
def test_every_recipe_passes_its_dry_run_and_fits_what_its_head_claims(
    recipe: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    case, (stage, name) = CASES[recipe], recipe.split("/")
    hardware = (ROOT / "conf" / "recipe" / f"{recipe}.yaml").read_text(encoding="utf-8").splitlines()[1]
    claim = re.search(r"(?:(\d) x )?(?:A100-)?(\d+) ?GB?\b", hardware)
    assert claim or " any" in hardware
    ranks = int(claim[1] or 1) if claim else 1
    monkeypatch.setenv("RLHF_CACHE", str(tmp_path / "cache"))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: claim is not None)  # plan for the named hardware
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 0)  # which would ask the driver for every estimate
    if claim:  # each further size is a search of its own
        sizes = [size for size in fit.PLANNED_GPUS if size in (int(claim[2]) * 2**30, fit.PLANNED_GPUS[-1])]
        monkeypatch.setattr(fit, "PLANNED_GPUS", sizes)
    monkeypatch.chdir(tmp_path if case.data else ROOT)
    overrides = [f"conf={name}", *case.words]
    if case.model is not None:
        overrides.append(f"model.path={write_model(tmp_path / 'model', case.model)}")
    if case.reward:
        overrides.append(f"reward.sources=[{write_reward(tmp_path, case)}]")
    if case.data:
        overrides += write_data(tmp_path, case.data, is_prompts=stage in ("ppo", "grpo", "raft"))
    config = checked(compose_stage(stage, overrides), weights_needed=False)
    assert config.launch.num_processes in ("auto", ranks)
    if stage == "raft":
        assert config.has_held_out, "or the result could not be the best policy"
        assert config.raft.rows_per_iteration % config.train.global_batch_size == 0

    importlib.import_module(STAGES[stage].module).dry_run(config, ranks)

    shown = capsys.readouterr().out
    found = re.search(r"memory per rank[^\d]*([\d.]+) ([GM])iB", shown)
    assert found is not None, shown
    needed = float(found[1]) * (2**30 if found[2] == "G" else 2**20) / 1e9
    assert claim is None or needed < int(claim[2]), "what the recipe's head promises"
    if claim and ANY_VLLM in case.words:
        assert re.search(rf"vLLM on {claim[2]} GiB\W+\d+% of each GPU", shown), shown
    assert SHOWN.get(recipe, "") in shown


def test_a_chain_holds_the_same_rows_out_of_both_its_trainings() -> None:
    """The last rows of a file: a reward model is judged on what the policy that it starts from has not learnt."""
    held_out = lambda stage, name: compose_stage(stage, [f"conf={name}"]).config.data.validation_split_percentage
    for sft, rm in ("hh_chosen", "hh_pairs"), ("hh_rlhf_llama_7b",) * 2, ("hh_rlhf_llama_13b",) * 2:
        assert held_out("sft", sft) == held_out("rm", rm)


def test_every_rl_recipe_lets_responses_end() -> None:
    for stage in ("ppo", "grpo", "raft"):
        for recipe in recipes(STAGES[stage]):
            assert compose_stage(stage, [f"conf={recipe.name}"]).config.generation.min_new_tokens == 0, recipe.name


def test_the_kl_coefficient_of_instructgpt_applies_to_unscaled_rewards() -> None:
    config = compose_stage("ppo", ["conf=instructgpt_ptx", "reward.sources=[{path: org/rm}]"]).config
    assert (config.ppo.kl_coef, config.reward.normalize, config.reward.clip) == (0.02, False, None)


def test_the_tldr_recipes_share_their_split_and_lengths() -> None:
    sft = compose_stage("sft", ["conf=tldr"]).config
    raft = compose_stage("raft", ["conf=tldr_rouge"]).config
    assert sft.data.validation_split_percentage == raft.data.validation_split_percentage
    assert sft.data.max_length == raft.data.max_prompt_length + raft.generation.max_new_tokens


# --- what the recipes read


def write_reward(folder: Path, case: Case) -> str:
    """A source as on the command line."""
    path = folder / "reward"
    if case.reward == "adapter":
        tiny_tokenizer().save_pretrained(adapter_only(path, folder / "model"))
    elif case.reward == "encoder":
        write_encoder(path, ["sad", "happy"], roberta=True, positions=514)
    else:
        config: Any = copy.deepcopy(case.model)
        config.id2label = {0: "happy", 1: "sad"} if case.reward == "classifier" else {0: "score"}
        config.reward = {"type": "pairs", "mean": 0.0, "std": 1.0}
        write_model(path, config, "ForSequenceClassification")
    more = ", type: classifier, label: happy" if case.reward in ("classifier", "encoder") else ""
    return f"{{path: {path}{more}}}"


# Rows of each kind, from a number, a prompt and a response.
ROWS: dict[str, Callable[[int, str, str], dict[str, Any]]] = {
    "pairs": lambda i, prompt, text: {"prompt": prompt, "chosen": f"{text}{i}", "rejected": f"no {text}{i}"},
    "rankings": lambda i, prompt, text: {
        "prompt": prompt, "responses": [f"{n} {text}" for n in range(9)], "ranks": [*range(9)]
    },
    "labels": lambda i, prompt, text: {"text": f"{i} {text}", "label": ["happy", "sad"][i % 2]},
    "code": lambda i, prompt, text: {"text": f"def speak_{i}():\n    return speak(all, {i})\n" * 30},
    "maths": lambda i, prompt, text: {"question": prompt, "answer": f"speak. #### {i}"},
    "dialogues": lambda i, prompt, text: {"prompt": prompt, "response": text},
}  # fmt: skip


def write_data(folder: Path, kind: str, is_prompts: bool) -> list[str]:
    """The words that name rows of which a letter is a token; the longest fills all the place that there is."""
    (folder / "play.txt").write_text(
        "".join(f"{i}. {line}\n" for i, line in enumerate(PLAY.splitlines() * 60)), encoding="utf-8"
    )
    if kind == "play":
        return ["data.path=play.txt"]
    long = "speak, " * 700
    rows = [ROWS[kind](i, f"speak {i}?", "speak. ") for i in range(300)]
    rows[3] = ROWS[kind](3, long if is_prompts else "speak?", long)  # the last ones may be held out
    write_rows(folder / "rows.jsonl", rows)
    return ["data.path=rows.jsonl", "data.overlong=truncate"]
