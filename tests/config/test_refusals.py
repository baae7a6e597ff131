"""What is wrong with a request is told before anything starts: the key, what is allowed, the stage to run first.

REFUSED has what words and the files that they name can have wrong, DAMAGED what models, recipes and templates can.
"""

from __future__ import annotations

import json
import logging
import os
import re
import shutil
import subprocess
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rlhf_cli import cli
from rlhf_cli.common.files import digest_tree
from rlhf_cli.config.checks import check_request
from rlhf_cli.config.compose import compose_stage
from rlhf_cli.errors import TRACEBACK_VARIABLE
from rlhf_cli.launch import worker
from rlhf_cli.store.artifacts import find
from rlhf_cli.store.compatibility import token_mismatch
from tests.support.command_line import RLHF
from tests.support.data_tokenizers import byte_bpe
from tests.support.reward_models import write_adapter, write_decoder, write_policy, write_run
from tests.support.stage_cases import write_dialogues


@pytest.fixture(scope="module")
def made(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Run directories. sft, other, foreign (other tokens): policies; rm, alien (other tokens), mood (with labels):
    reward models; lora: a reward adapter on sft; tuned: a policy's adapter."""
    root = tmp_path_factory.mktemp("made")
    for name in ("sft", "other", "foreign"):
        write_policy(root / name / "model")
        write_run(root / name, "policy", "causal_lm", stage="sft")
    byte_bpe(330).save_pretrained(root / "foreign" / "model")
    write_decoder(root / "rm" / "model")
    write_run(root / "rm", reward={"mean": 0.0, "std": 1.0})
    write_decoder(root / "mood" / "model", labels=["angry", "happy"])
    write_run(root / "mood", reward={"labels": ["angry", "happy"]})
    write_decoder(root / "alien" / "model", tokenizer=byte_bpe(330))
    write_run(root / "alien")
    write_adapter(root / "lora" / "model", root / "sft" / "model")
    write_run(root / "lora", "adapter")
    copy = lambda old, new: Path(shutil.copytree(root / old, root / new))
    change(copy("lora/model", "tuned/model") / "adapter_config.json", task_type="CAUSAL_LM")
    write_run(root / "tuned", "adapter", "causal_lm", stage="sft")
    for name, template in {"other": "hh", "rm": "hh", "lora": "hh", "sft": "alpaca"}.items():
        change(copy(name, f"{name}_{template}") / "manifest.json", template=template)
    copy("rm/model", "plain_rm")
    copy("lora/model", "moved")
    change(root / "moved" / "adapter_config.json", base_model_name_or_path="/gone")
    (copy("lora/model", "no_weights") / "adapter_model.safetensors").unlink()
    (copy("sft/model", "config_only") / "model.safetensors").unlink()
    pickled = copy("sft/model", "pickled")
    (pickled / "model.safetensors").rename(pickled / "pytorch_model.bin")
    pickled = copy("tuned/model", "pickled_lora")
    (pickled / "adapter_model.safetensors").rename(pickled / "adapter_model.bin")
    shutil.copy(root / "tuned" / "model" / "adapter_config.json", copy("sft/model", "both"))
    shutil.rmtree(copy("sft", "lost") / "model")
    write_run(root / "open", status="running", output=None)
    change(copy("sft/model", "odd") / "config.json", architectures=[None], id2label={"x": "a", "y": 1}, text_config=[])
    (copy("sft/model", "damaged") / "config.json").write_text("{")
    (root / "empty").mkdir()
    (root / "p.jsonl").write_text('{"prompt": "a"}\n')
    (root / "plain.txt").write_text("a b c\n")
    (root / "f.py").touch()
    return root


@pytest.fixture(autouse=True)
def inside(made: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(made)


def change(path: Path, **entries: Any) -> None:
    path.write_text(json.dumps(json.loads(path.read_text()) | entries))


RL = "model.path=sft | data.path=p.jsonl | data.max_prompt_length=30 | generation.max_new_tokens=20"
BARE = {
    "sft": "model.path=sft | data.path=p.jsonl",
    "rm": "model.path=sft | data.path=p.jsonl",
    "ppo": f"{RL} | reward.sources=[{{path: rm}}]",
    "raft": f"{RL} | reward.sources=[{{path: rm}}]",
    "merge-lora": "merge.adapter=tuned",
    "score": "data.path=p.jsonl | reward.sources=[{path: rm}]",
    "generate": "model.path=sft | data.path=p.jsonl",
    "evaluate": "evaluate.policies=[sft,other] | data.path=p.jsonl",
}


def problems(command: str, ranks: int = 1, gpu: bool = True, weights: bool = True) -> list[str]:
    """command: `STAGE | key=value | ...`, over what a good request of that stage has."""
    stage, *words = command.split(" | ")
    composed = compose_stage(stage, [*BARE[stage].split(" | "), *words])
    found = [*composed.problems, *composed.unmet, *check_request(composed.config, ranks, gpu, weights)]
    return [str(problem) for problem in found]


HYDRA = "lora.enabled=true | {}.sharing=hydra"
PPO_HYDRA, RAFT_HYDRA = f"ppo | {HYDRA.format('ppo')}", f"raft | {HYDRA.format('raft')}"
LABELS = ("happy", "HAPPY", "1")


@pytest.mark.parametrize(
    "command",
    [
        *BARE,
        "sft | model.path=sft/model | lora=r16 | lora.r=64",
        "sft | model.path=sff | data.path=a/b:config | model.trainable.mode=lisa | model.trainable.lisa_interval=3",
        "rm | model.path=rm",
        "sft | model.path=null | model.init=scratch | model.tokenizer.path=rm",
        "merge-lora | merge.adapter=lora",
        "sft | model.path=tuned",
        "merge-lora | merge.adapter=tuned/model | merge.base=org/name",
        "merge-lora | merge.adapter=moved | merge.base=sft",
        "merge-lora | merge.adapter=pickled_lora | merge.allow_pickle=true",
        "score | reward.normalize=true",
        "score | reward.sources=[{path: lora/model}, {path: rm/model}, {type: rouge}, {path: org/name, name: x}]",
        f"score | reward.sources=[{', '.join(f'{{type: classifier, path: mood, label: {x}}}' for x in LABELS)}]",
        "score | reward.sources=[{type: function, path: f.py, function: f}, {type: http, url: 'http://localhost:80/'}]",
        "evaluate | evaluate.policies=[sft,tuned,tuned/model,org/name,foreign] | evaluate.pass_at_k=[1]"
        " | reward.sources=[{path: rm}]",  # an adapter will do
        "ppo | reward.sources=[{path: alien}, {path: rm_hh}] | data.template=alpaca",  # they read text
        "ppo | model.path=org/a | ppo.ref=org/a | ppo.critic=org/rm",
        "ppo | ppo.ref=other | data.eval_path=p.jsonl | eval.tax_path=plain.txt | ppo.critic=rm",
        "ppo | ppo.critic=other | data.prompt_tokens=31",  # nothing is cut
        "ppo | ppo.critic=reward | reward.sources=[{path: alien}, {path: rm}]",  # the first that fits
        "ppo | ppo.critic=reward | reward.sources=[{path: lora}] | lora.enabled=true",  # goes on with the adapter
        "ppo | ppo.critic=reward | reward.sources=[{path: alien}] | ppo.advantage=grpo",  # has no critic
        f"{PPO_HYDRA} | reward.sources=[{{path: lora}}, {{path: rm, weight: 0}}, {{type: rouge}}] | ppo.critic=reward",
        f"{PPO_HYDRA} | reward.sources=[{{type: function, path: f.py, function: f}}]",
        f"{PPO_HYDRA} | reward.sources=[{{path: rm}}, {{path: org/adapter}}]",
        "ppo | ppo.ref=other_hh | ppo.critic=rm_hh",  # the policy's template is not known before the run
        "ppo | ppo.ref=other_hh | ppo.critic=rm_hh | data.template=hh",
        "ppo | ppo.critic=policy | reward.sources=[{path: lora}] | reward.normalize=true | reward.moments=running",
        "ppo | data.path=plain.txt | data.prompt_tokens=30 | ppo.ptx.coef=1 | ppo.ptx.data.path=plain.txt"
        " | ppo.ptx.data.max_length=1024",
        "raft | generation.max_new_tokens=994 | raft.top_fraction=1",  # 30 + 994 = 1024 positions
        "raft | reward.sources=[] | reward.rules=[{pattern: '#'}] | raft.kl_coef=0.1 | raft.top_fraction=0.076923",
        f"{RAFT_HYDRA} | reward.sources=[]",
        "raft | reward.rules=[{min_tokens: 5, action: score, score: -2}] | reward.normalize=true | reward.clip=5"
        " | raft.alarms.action=stop | raft.result=last | data.validation_split_percentage=10",
    ],
)
def test_what_is_fine(command: str) -> None:
    assert problems(command) == []


# A command, and below it what it is told, a line for each problem.
REFUSED = """
sft | +optim.lrr=3 | optim.lr | = | ~optim.lr | ~optim.lr=1 | optim.eps=[1 | train.seed=1,2 | conf=a | conf=b
    optim.lrr: is not an option of `rlhf sft`; did you mean optim.lr? (got 3)
    'optim.lr' is not of the form key=value
    '=' is not of the form key=value (no spaces around =)
    optim.lr: is not 1, so it is not deleted; write ~optim.lr
    optim.eps: cannot be read:
    train.seed: has several values (1,2); add -m for a sweep, or write a list: [1,2]
    conf: is given 2 times; name one recipe
sft | deepspeed=zero4 | lora=zzz | model.arch=x | ppo.kl_coef=1 | learning_rate=1 | seed=1 | beta=1
    deepspeed: has no option 'zero4'; did you mean zero
    lora: has no option 'zzz'; allowed: none, qlora, r16
    model.arch: is a section; set one of its options, e.g. model.arch.type=...
    ppo.kl_coef: is not an option of `rlhf sft`; it belongs to `rlhf ppo`
    learning_rate: is not an option of `rlhf sft`; use optim.lr
    seed: is not an option of `rlhf sft`; use train.seed
    beta: is not an option of `rlhf sft`; it belongs to `rlhf dpo`
sft | train.epochs=0 | optim.lr=nan | train.max_steps=1.5 | train.seed=true | train.log_every=1e400 | lora.enabled=1
| optim.schedule=cosin | optim.betas=[0.9,1.0] | optim.eps=fast
    train.epochs: got 0; allowed: number > 0
    optim.lr: got nan; allowed: number > 0
    train.max_steps: got 1.5; allowed: integer >= 1 or null
    train.seed: got True; allowed: integer
    train.log_every: got inf; allowed: integer
    lora.enabled: got 1; allowed: true or false
    optim.schedule: got 'cosin'; allowed: one of constant, linear, cosine, inverse_sqrt
    optim.betas: got [0.9, 1.0]; allowed: a list of numbers >= 0 and < 1
    optim.eps: got 'fast'; allowed: number > 0
score | reward.sources={path: runs/rm}
    got one mapping; allowed: a list of them, in brackets: reward.sources=[{path: runs/rm}]
score | reward.sources=[{pth: x, weight: a}, 3] | score.passes_above=nan
    score.passes_above: got nan; allowed: number
    reward.sources[0].pth: is not an option; did you mean path?
    reward.sources[0].weight: got 'a'; allowed: number
    reward.sources[1]: must be a section of options, got 3
    reward.sources[0].path: is required by type model
sft | model.arch.num_layers=2 | model.tokenizer.vocab_size=99 | model.trainable.last_layers=3
| model.trainable.patterns=[head] | model.trainable.lisa_interval=3 | train.early_stopping.min_delta=1
| logging.wandb_project=x
    model.arch.num_layers: is only used with model.init=scratch; set that, or remove this option
    model.tokenizer.vocab_size: is only used with model.tokenizer.train=bpe|word|char; set that, or remove this option
    model.trainable.last_layers: is only used with model.trainable.mode=last_layers; set that, or remove this option
    model.trainable.patterns: is only used with model.trainable.mode=patterns; set that, or remove this option
    model.trainable.lisa_interval: is only used with model.trainable.mode=lisa; set that, or remove this option
    train.early_stopping.min_delta: is only used with train.early_stopping.patience > 0; set that, or remove this
    logging.wandb_project: is only used with logging.wandb=true; set that, or remove this option
evaluate | evaluate.policies=[rm,lora/model,plain_rm,open,lost,./sff,f.py,empty,pickled,config_only,both,damaged]
    [0]: rm (a run of `rlhf rm`) holds a reward model; a policy is needed here, a run of `rlhf sft`; ppo and raft take
    [1]: lora/model (a run of `rlhf rm`) holds the adapter of a reward model; a policy is needed here, a run
    evaluate.policies[2]: plain_rm is a LlamaForSequenceClassification, not a policy (...ForCausalLM): `rlhf sft`
    evaluate.policies[3]: open is a run of `rlhf rm` that is not finished (status: running); run its command again to
    evaluate.policies[4]: lost is finished, but lost/model is missing; run its command again
    [5]: ./sff does not exist (did you mean sft?); allowed: a run directory, a model
    [6]: f.py is a file; name the directory
    [7]: empty is neither a run directory (manifest.json) nor a model (config.json)
    [8]: pickled has pickled weights only (pytorch_model.bin), which can run code
    [9]: config_only has a config but no weights (*.safetensors)
    [10]: both holds a model and a LoRA adapter (adapter_config.json); move
    evaluate.policies[11]: damaged/config.json is corrupt (Expecting property name enclosed in double quotes: line 1
ppo | ppo.ref=mood | ppo.critic=lora
    ppo.ref: mood (a run of `rlhf rm`) holds a reward model
    ppo.critic: lora holds a LoRA adapter; merge it
ppo | ppo.ref=foreign | ppo.critic=alien
    ppo.ref: foreign has a different tokenizer from the policy sft (340 and 330 tokens; 'ĠIt' is 338 in one and none
    ppo.critic: alien has a different tokenizer from the policy sft (340 and 330 tokens; 'ĠIt' is 338 in one and none
ppo | data.template=alpaca | ppo.ref=other_hh | ppo.critic=rm_hh
    ppo.ref: other_hh was trained with the template hh, and the policy uses alpaca (data.template), but the KL
    ppo.critic: rm_hh was trained with the template hh
ppo | lora.enabled=true | ppo.sharing=hydra | reward.sources=[{path: lora_hh}] | data.template=alpaca
    they share their embeddings; run `rlhf rm data.template=alpaca` first
ppo | model.path=sft_alpaca | ppo.ref=other_hh | ppo.critic=mood
    ppo.ref: other_hh was trained with the template hh, and the policy uses alpaca (data.template), but the KL
    ppo.critic: mood has 2 labels (angry, happy); a critic has one score
score | reward.sources=[{path: sft}, {path: tuned}, {path: odd}, {path: mood}, {path: mood/model, label: 2},
 {path: rm, label: happy}, {path: moved}, {path: no_weights}, {type: function, path: g.py, function: f},
 {type: function, path: plain.txt, function: f}, {type: http, url: 'localhost:80'},
 {type: http, url: 'http://h/', headers_env: {A: NOT_SET}}]
    [0].path: sft (a run of `rlhf sft`) holds a policy; a reward model is needed
    [1].path: tuned (a run of `rlhf sft`) holds the adapter of a policy; a reward model is needed here
    [2].label: is required, since odd has several labels; choose one of: 0 a, 1 1
    [3].label: is required, since mood has several labels; choose one of: 0 angry, 1 happy
    [4].label: mood/model has no label '2'; choose one of
    [5].label: rm gives one score and has no labels
    reward.sources[6].path: moved is an adapter whose base model is missing (/gone); merge it into a copy of its base
    no_weights has no adapter_model.safetensors (pickled adapters are
    [8].path: no such file: g.py (did you mean f.py?)
    reward.sources[9].path: plain.txt is not a Python file (.py)
    [10].url: got 'localhost:80'; allowed: http
    headers_env.A: the environment v
score | reward.sources=[{path: lora}] | reward.normalize=true | score.passes_above=0.9
    reward.normalize: lora has no stored score mean and std; `rlhf rm` stores them
    score.passes_above: is only used with score.pass_at_k or a source's verifier=true; set that, or leave it at 0.5
generate | model.path=rm | generation.max_new_tokens=2000 | generate.samples_per_prompt=0 | data.eval_path=p.jsonl
    generate.samples_per_prompt: got 0; allowed: integer >= 1
    data.eval_path: is not an option of `rlhf generate`
    model.path: rm (a run of `rlhf rm`) holds a reward model; a policy is needed here
evaluate | evaluate.policies=[sft,sft,gone/x/y,other] | evaluate.pass_at_k=[1,5] | generation.max_new_tokens=1000
| model.quantization=nf4 | evaluate.judge.url=http://h | evaluate.judge.headers_env={A: NOT_SET}
| evaluate.judge.prompt=which? | evaluate.judge.price=[1] | reward.clip=1 | data.max_prompt_length=30
    evaluate.judge.model: is required with evaluate.judge.url
    evaluate.judge.prompt: lacks {prompt} and {a} and {b}; the prompt and both responses are inserted there
    evaluate.judge.price: got [1.0]; allowed: [input, output], the price of a million tokens each
    evaluate.policies: has a policy twice: sft
    evaluate.pass_at_k: 5 is more than evaluate.samples_per_prompt = 1; raise that
    reward.clip: is only used with reward.sources
    evaluate.pass_at_k: needs reward.sources
    evaluate.judge.headers_env.A: the environment variable NOT_SET is not set
    evaluate.policies[2]: gone/x/y does not exist
    exceeds the context length of sft (1024)
    exceeds the context length of sft (1024)
    exceeds the context length of other (1024)
evaluate | evaluate.judge.model=m | generation.engine=vllm | generation.vllm.python=f.py | model.quantization=nf4
    evaluate.judge.model: is only used with evaluate.judge.url; set that, or leave it at null
    model.quantization: is not supported with vLLM; drop it, or use generation.engine=own
evaluate | evaluate.policies=[sft] | evaluate.judge.model=m | evaluate.judge.url=ftp://h
    evaluate.judge.url: compares each policy with the first, but there is only one; add another
    evaluate.judge.url: got 'ftp://h'; allowed: http://
sft | data.path=[q.jsonl, '*.csv', f.py, empty]
    data.path: q.jsonl does not exist (did you mean p.jsonl?)
    data.path: there is no data file at *.csv; supported are .json .jsonl .ndjson .csv .tsv .txt (also with .gz),
    data.path: f.py: unknown type of file; supported are .json .jsonl .ndjson .csv .tsv .txt (also with .gz),
    data.path: there is no data file at empty
ppo | data.path=q.jsonl | data.eval_path=r.jsonl | eval.tax_path=s.txt | ppo.ptx.coef=1 | ppo.ptx.data.path=t.txt
    data.path: q.jsonl does not
    data.eval_path: r.jsonl does not
    eval.tax_path: s.txt does not
    ppo.ptx.data.path: t.txt does not
ppo | data.path=plain.txt | data.prompt_tokens=31 | generation.max_new_tokens=995 | ppo.ptx.coef=1
| ppo.ptx.data.path=plain.txt | ppo.ptx.data.max_length=1025
    data.prompt_tokens: 31 is more than data.max_prompt_length = 30
    generation.max_new_tokens: data.max_prompt_length + generation.max_new_tokens = 30 + 995 = 1025 exceeds the
    ppo.ptx.data.max_length: 1025 exceeds the context length of sft (1024); lower it
ppo | generation.engine=vllm | generation.vllm.python=f.py | generation.min_new_tokens=2
| generation.refill=false
    generation.min_new_tokens: is not supported with vLLM; drop it, or use generation.engine=own
    generation.refill: is only used with generation.engine=own
generate | generation.engine=vllm | generation.vllm.python=gone/python | model.trust_remote_code=true
    generation.vllm.python: vLLM runs in its own Python environment, and gone/python does not exist; run `rlhf
    model.trust_remote_code: is not supported with vLLM; drop it, or use generation.engine=own
ppo | ppo.critic=reward | reward.sources=[{path: alien}, {path: lora}]
    ppo.critic: alien has a different tokenizer from the policy sft (340 and 330 tokens; 'ĠIt' is 338 in one and none
    lora is an adapter; merge it first (rlhf merge-lora merge.adapter=lora), or train adapters
ppo | ppo.critic=reward | reward.sources=[{type: rouge}, {path: rm, weight: 0}]
    ppo.critic: reward: no source in reward.sources is of type model and has a positive weight
ppo | lora.enabled=true | ppo.sharing=hydra | reward.sources=[{path: rm}, {path: alien}] | ppo.critic=reward
    reward.sources: rm and alien are full models, but ppo.sharing=hydra needs an adapter on sft: `rlhf rm
    ppo.critic: rm is a full model, which ppo.sharing=hydra cannot share; or use ppo.critic=policy
    ppo.critic: alien is a full model, which ppo.sharing=hydra cannot share; or use ppo.critic=policy
ppo | lora.enabled=true | ppo.sharing=hydra | model.path=org/name | reward.sources=[{path: lora, dtype: bf16}]
    reward.sources[0].dtype: bf16, but with ppo.sharing=hydra it uses the policy's weights (model.dtype=auto)
    with ppo.sharing=hydra it must be the policy's base org/name
merge-lora | merge.adapter=sft | merge.base=lora
    merge.adapter: sft holds no adapter (sft/model/adapter_config.json is missing)
    merge.base: lora holds a LoRA adapter
merge-lora | merge.adapter=org/name
    merge.adapter: org/name does not exist (org does not exist either)
merge-lora | merge.adapter=no_weights
    merge.adapter: no_weights has no weights (adapter_model.safetensors)
merge-lora | merge.adapter=pickled_lora
    can run code when they are read; if you trust their source, set merge.allow_pickle
merge-lora | merge.adapter=moved
    merge.base: is required: the adapter's base model /gone no longer exists
sft | model.init=scratch | lora.enabled=true | model.trainable.mode=lisa | launch.launcher=ssh
    model.path: contradicts model.init=scratch; remove one of the two
    model.tokenizer: a model from scratch needs model.tokenizer.train=bpe|word|char or model.tokenizer.path
    model.trainable.mode: lisa and lora.enabled=true exclude each other
    lora.enabled: needs a pretrained model; drop either this option or model.init=scratch
    launch.hostfile: is required with launch.launcher=ssh
sft | model.path=null | model.init=scratch | model.tokenizer.train=bpe | model.arch.num_layers=2147483648
| model.arch.hidden_size=100 | model.arch.num_heads=3
    model.arch.num_layers: got 2147483648; allowed: integer >= 1 and <= 1000
    model.arch.num_heads: 3 does not divide arch.hidden_size = 100
sft | model.tokenizer.train=bpe | model.quantization=nf4 | train.early_stopping.patience=2 | data.format=labelled
    model.tokenizer.train: bpe needs model.init=scratch
    model.quantization: nf4 weights cannot be trained; set lora.enabled=true (QLoRA)
    train.early_stopping.patience: needs evaluations: set train.eval_every
    train.early_stopping.patience: needs evaluation data
    data.format: labelled has no text to train on
sft | data.eval_path=p.jsonl | data.validation_split_percentage=5 | deepspeed.json={fp16: {}, zero_optimization: 3}
    data.eval_path: conflicts with data.validation_split_percentage; set that to 0, or remove this option
    deepspeed.json.fp16: is derived from model, optim and train; remove it
    deepspeed.json.zero_optimization: is 3; allowed: a mapping of settings
sft | deepspeed.json={zero_optimization: {stage: 7, offload_param: {device: nvme}}} | model.path=null
| model.init=scratch | model.tokenizer.path=empty
    model.tokenizer.path: empty has no tokenizer
    deepspeed.json.zero_optimization.stage: is 7; allowed: 0, 1, 2, 3
    deepspeed.json.zero_optimization.offload_param.device: is 'nvme'; allowed: none, cpu (no nvme)
sft | deepspeed.json={zero_optimization: {stage: 1, overlap_comm: true, zenflow: 1, offload_optimizer: {ratio: 0.5}}}
    deepspeed.json.zero_optimization.offload_optimizer: super_offload and ratio are not supported; remove them
    deepspeed.json.zero_optimization.zenflow: is not supported; remove it
    deepspeed.json.zero_optimization.overlap_comm: needs stage 2 or 3, but stage is 1
raft | raft.top_fraction=0.3333 | generation.temperature=0 | generation.min_new_tokens=21 | model.trainable.mode=lisa
| raft.alarms.action=stop | raft.sharing=hydra | raft.ref=other | reward.rules=[{}] | data.num_held_out=0
    raft.top_fraction: 1 / 0.3333 = 3.0003 is not an integer; allowed: 1/K, e.g. 0.3333333333 (K = 3) or 0.25 (K = 4)
    generation.temperature: must be > 0
    generation.min_new_tokens: 21 is more than the shortest limit, 20
    model.trainable.mode: lisa is for supervised stages; use all, last_layers or patterns
    raft.alarms.action: stop saves the best policy so far, so it needs train.eval_every and held-out prompts
    raft.sharing: hydra trains adapters on one frozen base; set lora.enabled=true
    raft.ref: with raft.sharing=hydra the reference is the base itself
    reward.rules[0].pattern: set exactly one of pattern, repeat, min_tokens; got none
    reward.sources[0].path: rm is a full model, but raft.sharing=hydra needs an adapter on sft: `rlhf rm
raft | raft.top_fraction=0.7 | raft.alarms.action=stop | reward.sources=[] | data.validation_split_percentage=10
| lora.enabled=true | lora.dropout=0.1
    lora.dropout: must be 0: generation and updates run without dropout
    e.g. 1 (K = 1) or 0.5 (K = 2)
    raft.alarms.action: stop saves the best policy so far, so it needs reward.sources; use warn
raft | reward.sources=[{path: rm, weight: 0}] | reward.normalize=true | reward.moments=running | raft.critic=reward
    reward.sources: all have weight 0, so responses cannot be ranked; give one a nonzero weight
    reward.moments: running normalization does not change a ranking; leave it at auto
    raft.critic: is not an option
ppo | ppo.advantage=rloo | ppo.lam=0.9 | ppo.critic_lr=0.1 | ppo.kl_target=5.0 | ppo.ptx.reduction=row_mean
| ppo.ptx.data.packing=true | ppo.ptx.data.filters.drop_generated=true | eval.num_prompts=8 | eval.tax_rows=8
| generation.vllm.memory=0.3 | ppo.importance_cap=2 | num_generations=8 | beta=0.1 | optim.beta=0.9
| ppo.ptx.data.template=hh | data.num_held_out=0
    num_generations: is not an option of `rlhf ppo`; use ppo.samples_per_prompt
    beta: is not an option of `rlhf ppo`; use ppo.kl_coef
    optim.beta: is not an option of `rlhf ppo`; did you mean optim.betas?
    ppo.ptx.data.template: is not an option
    generation.vllm.memory: is only used with generation.engine=vllm
    ppo.importance_cap: is only used with generation.engine=vllm
    ppo.lam: is only used with ppo.advantage=gae; set that, or leave it at 1.0
    ppo.critic_lr: is only used with ppo.advantage=gae; set that, or leave it at null
    ppo.kl_target: is only used with ppo.kl_controller=adaptive; set that, or leave it at 6.0
    ppo.ptx.reduction: is only used with ppo.ptx.coef > 0; set that, or leave it at token_mean
    ppo.ptx.data.packing: is only used with ppo.ptx.coef > 0; set that, or leave it at false
    ppo.ptx.data.filters: is only used with ppo.ptx.coef > 0; set that, or drop it
    eval.num_prompts: is only used with data.validation_split_percentage or data.eval_path; set that, or leave it at 64
    eval.tax_rows: is only used with eval.tax_path; set that, or leave it at 256
raft | eval.temperature=0.5 | train.eval_every=2 | raft.result=last | reward.sources=[] | reward.clip=5
| reward.rules=[{pattern: a, name: x, score: -2}, {repeat: 3, name: x}]
    eval.temperature: is only used with data.validation_split_percentage or data.eval_path; set that, or leave it at 1.0
    data.eval_path, or eval.tax_path; set that, or leave it at 1
    raft.result: is only used with reward.sources, and data.validation_split_percentage or data.eval_path
    reward.clip: is only used with reward.sources; set that, or leave it at null
    reward.rules: has a name twice: x
    reward.rules[0].score: is only used with action: score; set that, or
ppo | ppo.rollout_batch_size=9 | ppo.num_mini_batches=2
    ppo.rollout_batch_size: 9 is not a multiple of both ppo.samples_per_prompt = 1 and ppo.num_mini_batches = 2; use
ppo | method=grpo | ppo.rollout_batch_size=24 | train.micro_batch_size=5
    = 5 x 1 = 5; allowed: 40, or set train.micro_batch_size=1
ppo | model.path=rm | reward.sources=[{path: other}] | data.path=q.jsonl | ppo.critic=reward
    data.path:
    model.path:
    reward.sources[0].path:
"""
CASES = [
    (command.replace("\n", " ").strip(), messages.splitlines())
    for command, messages in re.findall(r"((?:^(?!    ).+\n)+)((?:^    .+\n)+)", REFUSED, re.MULTILINE)
]


@pytest.mark.parametrize(("command", "messages"), CASES, ids=[command for command, _ in CASES])
def test_what_is_refused(command: str, messages: list[str]) -> None:
    left = problems(command)
    for message in messages:
        told = next((problem for problem in left if message.strip() in problem), None)
        assert told, f"{message.strip()!r} is not in {left}"
        left.remove(told)
    assert left == []


def test_the_machine_and_its_ranks() -> None:
    wanted = "is not a multiple of train.micro_batch_size x number of ranks = 8 x 3 = 24; allowed:"
    ppo = "ppo | ppo.rollout_batch_size=128"
    assert problems(f"{ppo} | train.micro_batch_size=8", ranks=3) == [
        f"ppo.rollout_batch_size: 128 {wanted} 120 or 144"
    ]
    assert not problems(f"{ppo} | train.micro_batch_size=16", ranks=8)  # although a mini-batch has only 4 rows per rank
    assert not problems("ppo | train.micro_batch_size=8", ranks=3)  # an automatic batch is spread over any ranks
    assert problems("raft | train.micro_batch_size=8", ranks=3) == [f"train.global_batch_size: 64 {wanted} 48 or 72"]
    assert problems("raft | train.global_batch_size=36 | train.micro_batch_size=8", ranks=3) == [
        f"train.global_batch_size: 36 {wanted} 24 or 48, or set train.micro_batch_size=4"
    ]
    assert "fp16 needs a GPU" in problems("sft | model.dtype=fp16", gpu=False)[0]
    assert "use lora=r16 without" in problems("sft | lora.enabled=true | model.quantization=nf4", gpu=False)[0]
    assert "needs a GPU" in problems("raft | model.attn_implementation=flash_attention_2", gpu=False)[0]
    # A dry run computes nothing.
    assert not problems("ppo | model.path=config_only | model.dtype=fp16", gpu=False, weights=False)


def test_hydra_knows_a_copied_base_by_its_content(made: Path, tmp_path: Path) -> None:
    shutil.copytree(made / "sft", tmp_path / "copy")
    shutil.copytree(made / "lora", tmp_path / "lora")
    command = f"{PPO_HYDRA} | model.path={tmp_path}/copy | reward.sources=[{{path: {tmp_path}/lora}}]"
    assert not problems(command)
    (tmp_path / "copy" / "model" / "more.txt").touch()
    assert "must be the policy's base" in problems(command)[0]
    (tmp_path / "copy" / "model" / "more.txt").unlink()
    change(tmp_path / "lora" / "manifest.json", base_digest="of what the base was then")
    assert "is not the model that the adapter" in problems(command)[0]
    change(tmp_path / "lora" / "manifest.json", base_digest=digest_tree(made / "sft" / "model"))
    assert not problems(command)
    (tmp_path / "copy" / "model" / "model.safetensors").write_bytes(b"other")
    assert "must be the policy's base" in problems(command)[0]


def test_how_tokenizers_differ(tmp_path: Path) -> None:
    def difference(vocabulary: Any, **added: int) -> str | None:
        """Between {x: 0, y: 1} and this."""
        for name, tokens, more in ("a", {"x": 0, "y": 1}, {}), ("b", vocabulary, added):
            (tmp_path / name).mkdir(exist_ok=True)
            content = {"model": {"vocab": tokens}, "added_tokens": [{"content": t, "id": i} for t, i in more.items()]}
            (tmp_path / name / "tokenizer.json").write_text(json.dumps(content))
        return token_mismatch(find(tmp_path / "a"), find(tmp_path / "b"))

    assert difference([["x", -1.5], ["y", -2.0]]) is None  # Unigram lists its tokens
    assert difference({"x": 0, "y": 1}, pad=2) == "2 and 3 tokens; 'pad' is none in one and 2 in the other"
    assert difference({"x": 1, "y": 0}) == "2 and 2 tokens; 'x' is 0 in one and 1 in the other"
    assert difference(3) is None  # the run will say that it is damaged
    adapter = Path(shutil.copytree("lora/model", tmp_path / "lora"))
    (adapter / "tokenizer.json").unlink()  # it may leave that to its base
    assert token_mismatch(find("sft"), find(adapter)) is None
    assert token_mismatch(find("foreign"), find(adapter)) is not None


# --- damaged files

NINE_TIMES = "".join(f"{b}: &{b} [{', '.join([f'*{a}'] * 9)}]\n" for a, b in zip("abcdefgh", "bcdefghi", strict=True))
TEN_TIMES = "".join(f"a{i}: '{f'${{a{i + 1}}}' * 10}'\n" for i in range(4)) + "a4: x"
ENDLESS = "{% for a in range(5000) %}{% for b in range(3000) %}{% endfor %}{% endfor %}"
# What a file has in it, of a config.json what is changed, and what is said of it.
DAMAGED = [
    ("model/config.json", {"hidden_size": "x"}, "model: the .* cannot be loaded: .*'hidden_size'.*got str"),
    ("model/config.json", {"hidden_act": "nosuch"}, "model: the model cannot be loaded: KeyError: 'nosuch'"),
    ("model/config.json", {"architectures": [None]}, r"config cannot be loaded: architectures is \[None\]"),
    ("model/config.json", {"num_hidden_layers": 1 << 31}, "num_hidden_layers is 2147483648; allowed: up to 1000"),
    ("model/chat_template.jinja", "{% include 'x' %}", r"chat template .* cannot be used \(TypeError"),
    ("model/chat_template.jinja", "{% for %}", r"chat template .* cannot be used \(TemplateSyntaxError"),
    ("model/chat_template.jinja", ENDLESS, "does not finish rendering one question: it takes longer than"),
    ("mine.yaml", "data: {template: 2026-01-31}", "data.template: got '2026-01-31'; allowed: "),
    ("mine.yaml", "optim: &a\n  lr: *a", "mine.yaml:1 is not valid YAML: its aliases"),
    ("mine.yaml", f"a: &a [x, x]\n{NINE_TIMES}", "mine.yaml:6 is not valid YAML: its aliases"),
    ("mine.yaml", TEN_TIMES, "mine.yaml.: it takes longer than"),
    ("mine.yaml", f"run_dir: {'a' * 300}", "File name too long: 'aaa"),
]


@pytest.mark.parametrize(("name", "content", "message"), DAMAGED)
def test_what_is_damaged(
    name: str, content: Any, message: str, made: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: Any
) -> None:
    """As `rlhf sft ... --dry-run`, whose second process is this one here."""
    shutil.copytree(made / "sft" / "model", tmp_path / "model")
    write_dialogues(tmp_path / "rows.jsonl", rows=8)
    (tmp_path / "mine.yaml").touch()
    monkeypatch.chdir(tmp_path)
    if isinstance(content, dict):
        change(tmp_path / name, **content)
    else:
        (tmp_path / name).write_text(content)
    if "takes longer" in message:
        limit = "config.interpolation.SLOWEST" if name == "mine.yaml" else "data.render.templates.SLOWEST_TEXT"
        monkeypatch.setattr(f"rlhf_cli.{limit}", 0.05)  # it goes on beside the next tests, for a second or two
    in_here = lambda command, **_: SimpleNamespace(returncode=worker.main(command[3:]))
    monkeypatch.setattr("rlhf_cli.launch.job.subprocess", SimpleNamespace(run=in_here))
    words = ["conf=mine.yaml", "data.path=rows.jsonl", "model.path=model", "data.cache_dir=cache"]
    try:
        code = cli.main(["sft", "--dry-run", *words])
    finally:
        logging.disable(logging.NOTSET)  # the second process would have taken its silence with it
    told = capfd.readouterr().err
    assert (code, "Traceback" in told) == (2, False), told
    assert re.search(f"^error: .*{message}", told, re.MULTILINE), told


def test_what_nobody_foresaw_says_where(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    monkeypatch.setattr("rlhf_cli.commands.help.overview", lambda: 1 // 0)
    assert cli.main([]) == 1
    told = capsys.readouterr().err
    assert told.startswith("error: ZeroDivisionError: ")
    assert "(rlhf_cli/cli.py:" in told
    assert len(told.splitlines()) == 1
    monkeypatch.setenv(TRACEBACK_VARIABLE, "1")
    cli.main([])
    assert "lambda: 1 // 0" in capsys.readouterr().err


def test_without_standard_output_or_directory(tmp_path: Path) -> None:
    shell = lambda command: subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=False)
    rlhf = " ".join(RLHF)
    assert shell(f"{rlhf} --help >&-").stderr == ""
    gone = tmp_path / "gone"
    gone.mkdir()
    done = shell(f"cd {gone} && rmdir {gone} && PYTHONPATH={os.getcwd()} {rlhf} sft")
    assert done.returncode == 2
    assert done.stderr == "error: the current directory has been removed; cd to one that exists\n"
