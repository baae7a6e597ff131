"""Whether a request can work: its files, its models and how they fit together, its batches, this machine.

`artifacts` says what lies at a path; here stands what each stage needs. All problems are collected, and nothing is
loaded, except to write the model of a checkpoint that is named for the first time.
"""

from __future__ import annotations

import math
import os
import re
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path
from typing import Any

from rlhf_cli.common.presence import entries, is_dir, is_file
from rlhf_cli.config.branch_point import CONTINUE_FROM
from rlhf_cli.data.read.annotations import results_problem
from rlhf_cli.data.read.scored_runs import selection_problem
from rlhf_cli.data.read.sources import SourceError, open_source, paths_of
from rlhf_cli.errors import ModelError, Problem, RlhfError, install_hint
from rlhf_cli.node.llama_cpp import missing_tools
from rlhf_cli.node.vllm import why_other_release
from rlhf_cli.options import schema
from rlhf_cli.options.automatic.block import repeated_values
from rlhf_cli.options.automatic.lengths import MAX_RESPONSE_LENGTH, RESPONSE
from rlhf_cli.options.schema.evaluation import EvaluationConfig
from rlhf_cli.options.schema.options import AUTO, Unset, known_length, names_data
from rlhf_cli.options.schema.reward import RlRewardConfig
from rlhf_cli.options.schema.verifiers import check_verifier
from rlhf_cli.runs.checkpoint_models import prepare_branch_point, prepare_checkpoint, prepare_checkpoints
from rlhf_cli.runs.stored_run import StoredRun
from rlhf_cli.store import artifacts, compatibility
from rlhf_cli.store.artifacts import Artifact
from rlhf_cli.store.branch_point import critic_of, is_branch_point
from rlhf_cli.store.judgements import has_judgements
from rlhf_cli.store.layout import is_checkpoint, is_run
from rlhf_cli.store.policies import checkpoints_of
from rlhf_cli.store.reading import reading

BOUND_TO_PARENT = ("model.path", "model.revision", "model.trainable.", "model.train_vision", "lora.", "ppo.sharing")

# Reward sources that are models: the key of its path, the source, what lies there.
RewardModels = list[tuple[str, schema.RewardSourceConfig, Artifact]]


class Problems(list[Problem]):
    """What is wrong with a request so far.

    Args:
        pending: Run directories that earlier stages of a chain have yet to write. Paths in them are not checked.
    """

    def __init__(self, pending: Sequence[Path] = ()):
        self.pending = pending

    def add(self, key: str, message: str) -> None:
        self.append(Problem(key, message))

    def ask(
        self, key: str, question: Callable[..., Artifact], path: str | None, *kinds: str, **options: Any
    ) -> Artifact | None:
        """What `artifacts` answers about a path. None for no path, and for one that it refuses, which is a problem."""
        if path is None or is_within(path, self.pending):
            return None
        try:
            prepare = prepare_branch_point if key == CONTINUE_FROM else prepare_checkpoint
            prepare(path)
            return question(path, *kinds, **options)
        except ModelError as error:
            self.add(key, str(error))
            return None


def is_within(path: str, directories: Sequence[Path]) -> bool:
    """Return whether a path is one of the directories, or inside one. None of them has to exist."""
    return any(Path(path).expanduser().resolve().is_relative_to(folder.resolve()) for folder in directories)


def check_request(
    config: schema.StageConfig, world_size: int, has_gpu: bool, weights_needed: bool, pending: Sequence[Path] = ()
) -> Problems:
    """Return every problem that can be detected before a process starts.

    Args:
        weights_needed: False for a dry run, which needs only a model's config.
        pending: See `Problems`.
    """
    problems = Problems(pending)
    options = dict(schema.flatten(schema.to_dict(config)))
    reward = section_of(config, schema.RewardConfig)
    environment = section_of(config, schema.EnvironmentConfig)
    _check_data(problems, config, options)
    if isinstance(config, schema.SupervisedConfig | schema.RlConfig):
        _check_batches(problems, config, world_size)
    if isinstance(config, schema.SupervisedConfig):
        _check_supervised(problems, config, weights_needed)
    if isinstance(config, schema.RlConfig):
        _check_rl(problems, config, weights_needed)
    if isinstance(config, schema.TrainingStageConfig):
        _check_trackers(problems, config.logging)
    elif reward is not None:
        _check_rewards(problems, reward)
    _check_header_options(problems, config)
    _check_custom_functions(problems, config, options)
    with reading(Path(path).expanduser() for path in config.frozen_policies.values() if path):  # converted in turn
        _check_frozen_policies(problems, config, weights_needed)
    if isinstance(config, schema.EvaluateConfig):  # a started one keeps its responses if it gets a verifier
        problems += check_verifier(config.evaluate, config.reward.sources, "evaluate")
    if isinstance(config, schema.MergeLoraConfig):
        _check_merge(problems, config.merge)
    if isinstance(config, schema.ExportConfig) and config.export.format == "gguf":
        problems += missing_tools(config.export)
    if environment is not None:
        _check_environment(problems, environment)
    if reward is not None:
        _check_environment_reward(problems, reward, environment)
    _check_draft(problems, config)
    if weights_needed:
        _check_machine(problems, config, has_gpu)
    _check_extra(problems, config)
    return problems


def check_new_run(config: schema.StageConfig, pending: Sequence[Path] = ()) -> Problems:
    """Return the problems that do not keep a started run from resuming."""
    problems = Problems(pending)
    generation = section_of(config, schema.WritingConfig)
    python = generation.vllm.python_path if generation and generation.engine == "vllm" else None
    if python and (why := why_other_release(python, allows_newer=True)):
        problems.add("generation.engine", f"is vllm, but {why}")
    if isinstance(config, schema.ScoreConfig):
        problems += check_verifier(config.score, config.reward.sources, "score")
    if isinstance(config, schema.EvaluateConfig):
        limit = known_length(config.generation.max_new_tokens, MAX_RESPONSE_LENGTH)
        if config.reward.overlong_tokens > limit:
            excess = f"{config.reward.overlong_tokens} is more than {RESPONSE} = {limit}"
            problems.add("reward.overlong_tokens", f"{excess}, so every response would be penalized; raise that limit")
    data = section_of(config, schema.SourceConfig)
    if data is None:
        return problems
    selects = isinstance(data, schema.DataConfig) and not data.has_row_weights  # the scores may be the weights
    for path in paths_of(data.path):
        with suppress(RlhfError):  # `check_request` reports it
            for file in () if is_within(path, pending) else open_source(data, path).files:
                if problem := results_problem(data, path, file) or (selection_problem(file) if selects else None):
                    problems.add("data.path", problem)
    return problems


def check_chat(config: schema.ChatConfig, policies: Sequence[str]) -> Problems:
    """The same for a talk with policies at these places."""
    problems = Problems()
    with reading(Path(path).expanduser() for path in policies):
        for path in policies:
            problems.ask("", artifacts.find_readable, path, "policy")
    _check_environment(problems, config.environment)
    reward = problems.ask("reward", artifacts.find_readable, config.reward, "reward")
    if reward is not None:
        source = schema.RewardSourceConfig(path=config.reward, label=config.label)
        _check_scores(problems, "label", source, reward, schema.RewardConfig())
    return problems


def section_of[Section](config: schema.StageConfig, kind: type[Section]) -> Section | None:
    """The config's top-level section of this type, if it has one."""
    return next((section for section in vars(config).values() if isinstance(section, kind)), None)


def _check_data(problems: Problems, config: schema.StageConfig, options: dict[str, Any]) -> None:
    if config.READS_SAMPLES and config.run_dir and has_judgements(Path(config.run_dir).expanduser()):
        return  # it has its own copy of the responses
    data = section_of(config, schema.SourceConfig)
    for key, field in schema.STAGES[config.stage].options.items():
        for path in paths_of(options.get(key)) if names_data(field) else ():
            if is_within(path, problems.pending):
                continue
            if config.READS_SAMPLES and is_run(Path(path)):
                continue  # it takes samples of runs that have made no rows
            try:
                open_source(schema.SourceConfig(strict=False), path, key=key, split="")
                place = Path(path).expanduser()
                if key == "data.path" and data and data.strict and is_dir(place) and not is_run(place):
                    open_source(data, path)  # a chain must not train before it finds a file that would be omitted
            except SourceError as error:
                problems.append(error.problem)
            except RlhfError as error:
                problems.add(key, str(error))


def _check_trackers(problems: Problems, logging: schema.LoggingConfig) -> None:
    for tracker in ("wandb", "mlflow", "trackio"):
        if getattr(logging, tracker) and find_spec(tracker) is None:
            problems.add(f"logging.{tracker}", f"needs a package that is not installed: {install_hint(tracker)}")


def _check_header_options(problems: Problems, config: schema.StageConfig) -> None:
    for key, field in schema.known_keys(type(config)).items():
        if field.name == "headers_env":
            _check_headers(problems, key.removesuffix(".headers_env"), attrgetter(key)(config))


def _check_custom_functions(problems: Problems, config: schema.StageConfig, options: dict[str, Any]) -> None:
    for key, value in schema.STAGES[config.stage].custom_functions(options).items():
        if function := schema.split_function(value):
            _check_python_file(problems, key, function.file)


def _check_extra(problems: Problems, config: schema.StageConfig) -> None:
    """Check that the stage's optional packages are installed."""
    if config.EXTRA is None:
        return
    extra, modules = config.EXTRA
    if not all(map(find_spec, modules)):
        problems.add("", f"`rlhf {config.stage}` needs packages that are not installed: {install_hint(extra)}")


def _check_batches(problems: Problems, config: schema.SupervisedConfig | schema.RlConfig, world_size: int) -> None:
    """Check that a batch fills a whole number of forward passes on all ranks. Its mini-batches need not."""
    group_ranks = config.train.sequence_parallel
    if world_size % group_ranks:
        allowed = ", ".join(str(size) for size in range(1, world_size + 1) if world_size % size == 0)
        wrong = f"{group_ranks} does not divide the number of ranks, {world_size}"
        problems.add("train.sequence_parallel", f"{wrong}; allowed: {allowed}, or change launch.num_processes")
        return
    data_size = config.train.data_size(world_size)
    ranks = "number of ranks" if group_ranks == 1 else "number of sequence-parallel groups"
    if isinstance(config.train.micro_batch_tokens, int) or isinstance(config.train.micro_batch_size, Unset):
        return  # any number of rows can be divided into passes that have no fixed size
    key, size, steps, group_size = config.batch
    if size % steps or size % group_size:
        return  # reported by the schema
    if isinstance(size, Unset):
        return  # a derived batch is spread over any number of ranks, as the last batch of an epoch is
    micro = config.train.micro_batch_size
    per_forward = micro * data_size
    unit = math.lcm(per_forward, steps, group_size)
    whole, rest = divmod(size, unit)
    if rest:
        fits = " or ".join(str(number * unit) for number in (whole, whole + 1) if number)
        product = f"train.micro_batch_size x {ranks} = {micro} x {data_size} = {per_forward}"
        per_rank, is_uneven = divmod(size, data_size)
        smaller = "" if is_uneven else f", or set train.micro_batch_size={math.gcd(per_rank, micro)}"
        problems.add(key, f"{size} is not a multiple of {product}; allowed: {fits}{smaller}")


def _check_machine(problems: Problems, config: schema.StageConfig, has_gpu: bool) -> None:
    """What a CPU cannot do, and whether vLLM is there."""
    model = section_of(config, schema.ModelLoadingConfig)
    if model is not None and not has_gpu:
        kernel = model.attn_implementation
        if model.quantization == "nf4":
            problems.add("model.quantization", "nf4 needs a GPU and none is visible; use lora=r16 without quantization")
        if model.dtype == "fp16":
            problems.add("model.dtype", "fp16 needs a GPU and none is visible; use fp32 or bf16")
        if kernel.startswith("flash"):
            problems.add("model.attn_implementation", f"{kernel} needs a GPU and none is visible; use sdpa")
    generation = section_of(config, schema.WritingConfig)
    if generation is not None:
        vllm = generation.vllm
        if generation.engine == "vllm" and not is_file(vllm.python_path):
            key = "generation.vllm.python" if vllm.python else "generation.engine"
            wrong = f"{vllm.python_path} does not exist"
            problems.add(key, f"vLLM runs in its own Python environment, and {wrong}; run `rlhf install-vllm`")


def _check_draft(problems: Problems, config: schema.StageConfig) -> None:
    generation = section_of(config, schema.WritingConfig)
    if generation is not None and (problem := (vllm := generation.vllm).draft_problem):
        name = next(key for key in ("spec_model", "spec_method", "speculative_config") if vllm.arguments.get(key))
        problems.add(f"generation.vllm.arguments.{name}", problem)


# --- sft, rm, merge-lora


def _check_supervised(problems: Problems, config: schema.SupervisedConfig, weights_needed: bool) -> None:
    problems.ask("model.path", artifacts.find_readable, config.model.path, *config.start_kinds, weights=weights_needed)
    found = problems.ask("model.tokenizer.path", artifacts.find, config.model.tokenizer.path, "policy", "reward")
    if found and found.is_local and not artifacts.has_tokenizer(Path(found.path)):
        problems.add("model.tokenizer.path", f"{found.named} has no tokenizer (tokenizer.json)")


def _check_merge(problems: Problems, merge: schema.MergeConfig) -> None:
    problems.ask("merge.base", artifacts.find_model, merge.base, "policy", "reward")
    adapter = problems.ask("merge.adapter", artifacts.find_adapter, merge.adapter, allow_pickle=merge.allow_pickle)
    if adapter is None or merge.base:
        return
    if not adapter.base:
        problems.add("merge.base", f"is required: {adapter.named} does not name its base model")
    elif not (is_dir(Path(adapter.base).expanduser()) or artifacts.is_hub_id(adapter.base)):
        problems.add("merge.base", f"is required: the adapter's base model {adapter.base} no longer exists")


# --- rewards


def _check_rewards(problems: Problems, reward: schema.RewardConfig) -> RewardModels | None:
    """The reward models among the sources; None when something is wrong with a source, or it is pending."""
    before, models = len(problems), RewardModels()
    for number, source in enumerate(reward.sources):
        key = f"reward.sources[{number}]"
        if source.is_model:
            found = problems.ask(f"{key}.path", artifacts.find_readable, source.path, "reward")
            if found is not None:
                _check_scores(problems, f"{key}.label", source, found, reward)
                models.append((f"{key}.path", source, found))
        elif source.kind.path_kind == "code" and source.path:
            _check_python_file(problems, f"{key}.path", source.path)
        if source.tokenizer and is_checkpoint(Path(source.tokenizer).expanduser()):
            problems.ask(f"{key}.tokenizer", artifacts.find, source.tokenizer)
        _check_headers(problems, key, source.headers_env)
    is_pending = any(is_within(source.path, problems.pending) for source in reward.sources if source.path)
    return models if len(problems) == before and not is_pending else None


def _check_environment(problems: Problems, environment: schema.EnvironmentConfig) -> None:
    for option, path in environment.files.items():
        _check_python_file(problems, f"environment.{option}", path)
    if environment.agent and not all(map(find_spec, ("starlette", "uvicorn"))):
        problems.add("environment.agent", f"needs packages that are not installed: {install_hint('agent')}")


def _check_environment_reward(
    problems: Problems, reward: schema.RewardConfig, environment: schema.EnvironmentConfig | None
) -> None:
    if not any(source.type == "environment" for source in reward.sources):
        return
    if environment is None:
        problems.add("reward.sources", "type environment needs running episodes; use `rlhf evaluate`")
    elif not environment.may_have_reward:
        problems.add(
            "reward.sources", "type environment needs environment.factory with get_reward(), or environment.agent"
        )


def _check_python_file(problems: Problems, key: str, path: str) -> None:
    file = Path(path).expanduser()
    if not is_file(file):
        problems.add(key, f"no such file: {path}{artifacts.near(file)}")
    elif file.suffix != ".py":
        problems.add(key, f"{path} is not a Python file (.py)")


def _check_headers(problems: Problems, key: str, headers_env: dict[str, str]) -> None:
    for header, variable in headers_env.items():
        if variable not in os.environ:
            problems.add(f"{key}.headers_env.{header}", f"the environment variable {variable} is not set")


def _check_scores(
    problems: Problems, key: str, source: schema.RewardSourceConfig, found: Artifact, reward: schema.RewardConfig
) -> None:
    """The label that is wanted of a classifier, and the moments to normalise with, as far as the files tell them."""
    if found.labels is not None:
        try:
            compatibility.choose_label(source, found.labels)
        except ModelError as error:
            problems.add(key, str(error))
    needs_moments = reward.normalizes_models and not (isinstance(reward, RlRewardConfig) and reward.lone_model)
    if needs_moments and found.is_local and not found.labels and found.moments.get("mean") is None:
        advice = "`rlhf rm` stores them; in training, reward.moments=initial normalizes the total reward instead"
        problems.add("reward.normalize", f"{source.path} has no stored score mean and std; {advice}")


# --- generate, evaluate, export


def _check_frozen_policies(problems: Problems, config: schema.StageConfig, weights_needed: bool) -> None:
    """Check that each policy can be read and, if it generates, that its context is long enough."""
    prompts = section_of(config, schema.PromptSourceConfig)
    generation = section_of(config, schema.WritingConfig)
    for key, path in config.frozen_policies.items():
        policy = problems.ask(key, artifacts.find_readable, path, "policy", weights=weights_needed)
        if policy is not None and prompts is not None and generation is not None:
            _check_lengths(problems, prompts, generation, policy)
    for paths in evaluated_checkpoints(config).values():
        try:
            prepare_checkpoints(paths)
        except ModelError as error:
            problems.add("evaluate.checkpoints", str(error))


def evaluated_checkpoints(config: schema.StageConfig) -> dict[str, list[str]]:
    """The checkpoints that evaluate.checkpoints adds, for each training run to which it applies."""
    settings = section_of(config, EvaluationConfig)
    policies = settings.policies[1:] if settings and settings.checkpoints else []
    return {policy: paths for policy in policies if (paths := checkpoints_of(policy)) is not None}


# --- ppo, raft


def _check_rl(problems: Problems, config: schema.RlConfig, weights_needed: bool) -> None:
    """Prompts, the policy, and the models beside it: rewards, reference, critic."""
    paths = paths_of(config.data.path) + paths_of(config.data.eval_path)
    prompt_tokens = config.data.prompt_tokens
    longest = known_length(config.data.max_prompt_length, prompt_tokens)
    if prompt_tokens > longest and any(re.search(r"\.txt(\.gz)?$", path.lower()) for path in paths):
        wrong = f"{prompt_tokens} is more than data.max_prompt_length = {longest}"
        problems.add("data.prompt_tokens", f"{wrong}: every prompt cut from a .txt file would be dropped")
    policy = problems.ask("model.path", artifacts.find_readable, config.model.path, "policy", weights=weights_needed)
    rewards = _check_rewards(problems, config.reward)
    if policy is None:
        return
    _check_lengths(problems, config.data, config.generation, policy, config.ptx)
    models = config.models
    key = models.reference_key
    reference = problems.ask(key, artifacts.find_readable, models.reference, "policy", weights=weights_needed)
    reason = "the KL divergence is computed on the policy's tokens"
    # A teacher's tokenizer and template are compared in stages/distill/teacher.py, which allows more.
    if reference and not models.has_teacher and (misfit := _why_no_reader(reference, policy, config, reason)):
        problems.add(key, misfit)
    if rewards is not None and models.shares_base:
        _check_shared_base(problems, config, policy, rewards)
    if rewards is not None and models.critic is not None:
        _check_critic(problems, config, policy, rewards, weights_needed)
    if found := problems.ask(CONTINUE_FROM, artifacts.find_readable, models.continued_run, "policy"):
        _check_branch(problems, config, found)


def _check_branch(problems: Problems, config: schema.RlConfig, found: Artifact) -> None:
    """A branch needs the models of its parent: the same reference, and the same frozen weights."""
    run_dir = Path(found.named).expanduser()
    metrics = run_dir / "metrics.jsonl"
    has_state = is_branch_point(run_dir) or (is_file(metrics) and metrics.stat().st_size)
    if found.manifest.get("stage") != config.stage or not has_state:
        problems.add(CONTINUE_FROM, f"{found.named} is not a PPO or GRPO run with metrics, nor one of its checkpoints")
        return
    if config.models.critic is not None and not any(entries(critic_of(run_dir), "*.safetensors")):
        problems.add(CONTINUE_FROM, f"{found.named} has no critic/; restore it, or use model.path={found.named}")
    values = schema.to_dict(config)
    parent = StoredRun.open(run_dir)
    stored = parent.located_config(values)
    ours = dict(schema.flatten(values))
    theirs = dict(schema.flatten(stored))
    for key, value in (theirs | repeated_values(theirs, ours, found.manifest)).items():
        is_bound = key == "ppo.critic" or (key.startswith(BOUND_TO_PARENT) and key != "lora.factored_experts")
        if is_bound and ours.get(key) != value:
            problems.add(key, f"must be {value!r}, as in {found.named} ({CONTINUE_FROM}); leave it unset")
    needed = ["model.path", "the base of model.path", config.models.reference_key]
    if config.models.critic is not None and config.lora.enabled:  # one of them is the base of its adapter
        needed += ["ppo.critic", *(f"reward.sources[{number}].path" for number in range(len(config.reward.sources)))]
    for named, state in parent.input_states(tuple(needed)):
        if state == "changed" and named.kind != "code":
            problems.add(CONTINUE_FROM, f"{named.path} has changed since {found.named} read it; restore it")


def _check_lengths(
    problems: Problems,
    prompts: schema.PromptSourceConfig,
    generation: schema.WritingConfig,
    policy: Artifact,
    ptx: schema.PtxConfig | None = None,
) -> None:
    """Whether prompts and responses have a place, as far as the policy's files tell."""
    settings = policy.settings.get("text_config") or policy.settings
    positions = settings.get("max_position_embeddings", settings.get("n_positions"))  # the second is GPT-2's
    if not isinstance(positions, int):
        return
    prompt = prompts.max_prompt_length
    response = generation.max_new_tokens
    if AUTO not in (str(prompt), str(response)) and prompt + response > positions:  # auto is chosen to fit
        both = f"data.max_prompt_length + generation.max_new_tokens = {prompt} + {response:d} = {prompt + response}"
        wrong = f"{both} exceeds the context length of {policy.named} ({positions})"
        problems.add("generation.max_new_tokens", f"{wrong}; lower one of the two")
    if ptx is not None and ptx.data.max_length > positions:
        wrong = f"{ptx.data.max_length} exceeds the context length of {policy.named} ({positions})"
        problems.add("ppo.ptx.data.max_length", f"{wrong}; lower it")


def _why_no_reader(found: Artifact, policy: Artifact, config: schema.RlConfig, reason: str) -> str | None:
    """A model beside the policy that reads its tokens needs its tokenizer and template. reason: why it reads them."""
    mismatch, theirs = compatibility.token_mismatch(policy, found), found.template
    ours = policy.template if config.data.template == "auto" else config.data.template
    # The run compares the text of a tokenizer's template or a template file.
    is_builtin = {ours, theirs} <= {"hh", "chatml", "chatml_tools", "alpaca", "none"}
    may_differ = found.kind == "reward" and compatibility.differ_by_rows(theirs, ours)
    if mismatch:
        wrong = f"has a different tokenizer from the policy {policy.named} ({mismatch})"
        advice = "use a model trained from the policy or from its base model (rlhf sft, rlhf rm)"
    elif ours and theirs and ours != theirs and is_builtin and not may_differ:
        wrong = f"was trained with the template {theirs}, and the policy uses {ours} (data.template)"
        advice = f"run `rlhf {found.manifest.get('stage')} data.template={ours}` first"
    else:
        return None
    return f"{found.named} {wrong}, but {reason}; {advice}"


def _check_shared_base(problems: Problems, config: schema.RlConfig, policy: Artifact, rewards: RewardModels) -> None:
    """hydra holds the base once: of the reward models at least one is an adapter on that base. Whole ones may stand
    beside it with weights of their own, as may functions and servers."""
    sharing = f"{config.stage}.sharing"
    reason = f"with {sharing}=hydra they share their embeddings"
    advice = f"`rlhf rm model.path={policy.named} lora=r16` (not merged), or use {sharing}=separate"
    for key, _, found in rewards:
        if found.is_adapter and not compatibility.is_trained_on(found, policy.base or policy.path):
            wanted = f"with {sharing}=hydra it must be the policy's base {policy.base or policy.named}"
            problems.add(key, f"{found.named} was trained on {found.base}, but {wanted}: {advice}")
        elif found.is_adapter and (misfit := _why_no_reader(found, policy, config, reason)):
            problems.add(key, misfit)
    whole = [found.named for _, _, found in rewards if found.is_local and not found.is_adapter]
    if rewards and len(whole) == len(rewards):
        key, are = (rewards[0][0], "is a full model") if len(rewards) == 1 else ("reward.sources", "are full models")
        wanted = f"{sharing}=hydra needs an adapter on {policy.named}"
        problems.add(key, f"{' and '.join(whole)} {are}, but {wanted}: {advice}")


def _check_critic(
    problems: Problems, config: schema.RlConfig, policy: Artifact, rewards: RewardModels, weights_needed: bool
) -> None:
    """ppo.critic as a path, or reward: the first reward model that fits. auto and policy always work."""
    key, critic, reason = "ppo.critic", config.models.critic, "a critic reads the policy's tokens"
    if critic in ("auto", "policy"):
        return
    if critic != "reward":
        found = problems.ask(key, artifacts.find_model, critic, "policy", "reward", weights=weights_needed)
        candidates = [found] if found else []
    else:
        candidates = [found for _, source, found in rewards if source.type == "model" and source.weight > 0]
        if not candidates:
            wrong = "no source in reward.sources is of type model and has a positive weight"
            problems.add(key, f"reward: {wrong}; use policy, or a path")
    unfit = []
    for found in candidates:
        if why := compatibility.why_no_critic(found, config):
            unfit.append(Problem(key, f"{found.named} {why}; or use ppo.critic=policy"))
        elif misfit := _why_no_reader(found, policy, config, reason):
            unfit.append(Problem(key, misfit))
        else:
            return  # the run takes the first one that fits
    problems += unfit
