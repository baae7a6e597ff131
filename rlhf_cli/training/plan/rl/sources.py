"""What the models of PPO and RAFT start from and where they are placed, decided before any weights are loaded."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple
from weakref import WeakKeyDictionary

from transformers import PretrainedConfig

from rlhf_cli.data.render.templates import Template
from rlhf_cli.distributed.frozen import Placement
from rlhf_cli.errors import ModelError
from rlhf_cli.models.classes import AUTO_CLASSIFIER, is_classifier, remote_class
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.heads.reward_head import ScoreScale
from rlhf_cli.models.heads.score_token import read_scoring_config, trained_on
from rlhf_cli.models.load import meta_model, num_positions
from rlhf_cli.models.tokenizer import tokenizer_digest, tokenizer_of
from rlhf_cli.models.vision.template import resolve_model_template
from rlhf_cli.options.schema import RlConfig
from rlhf_cli.reward.model.info import head_rows
from rlhf_cli.store.artifacts import Artifact, find, find_model, find_readable, locate
from rlhf_cli.store.branch_point import critic_of
from rlhf_cli.store.compatibility import differ_by_rows, why_no_critic
from rlhf_cli.training.run.data.images import image_mismatch
from rlhf_cli.training.run.data.inputs import TokenizerBundle
from rlhf_cli.training.run.model.build import check_rows
from rlhf_cli.training.run.model.start import find_start

AT_REST = {
    "keep": "unsharded on every device",
    "shard": "sharded over the ranks",
    "offload": "in CPU memory between uses",
    "stream": "in CPU memory, copied to the GPU block by block",
}
# The results of `_template_if_same_tokens`, which takes seconds. They last as long as the policy's tokenizer: a stage.
_COMPARED: WeakKeyDictionary[object, dict[tuple[object, ...], Template | None]] = WeakKeyDictionary()


def frozen_placement(config: RlConfig, world_size: int) -> Placement:
    """ppo.frozen or raft.frozen, with auto resolved for a reward model."""
    if config.models.frozen == "auto":
        return "shard" if config.deepspeed.zero_stage == 3 and world_size > 1 else "keep"
    return config.models.frozen


def reference_placement(config: RlConfig, world_size: int, on_gpu: bool) -> Placement:
    """As frozen_placement, for a reference that has its own weights."""
    if config.model.quantization == "nf4":
        return "keep"  # quantized weights cannot be sharded
    if on_gpu and config.models.only_monitors_kl and config.models.frozen in ("auto", "offload"):
        return "stream"  # it only reads a few responses, for the KL metrics
    return frozen_placement(config, world_size)


def check_lengths(config: RlConfig, policy: PretrainedConfig, positions: int) -> None:
    """Raise ModelError when prompt and response are longer than all models have `positions`, or when the policy cannot
    read the text beside the prompts (ppo.ptx)."""
    longest = config.data.max_prompt_length + config.generation.max_new_tokens
    if longest > positions:
        raise ModelError(
            f"data.max_prompt_length + generation.max_new_tokens: {config.data.max_prompt_length} +"
            f" {config.generation.max_new_tokens} = {longest} exceeds the context length, {positions};"
            " lower one of them"
        )
    if config.ptx is not None:
        check_rows(policy, config.ptx.data, "ppo.ptx.data")


def find_paths(config: RlConfig, bundle: TokenizerBundle | None) -> tuple[str, str | None]:
    """(the policy, the reference), directories or hub ids; reference None = the policy's own weights without its
    adapter. bundle: the policy's, which others must agree with; None to leave that out (a dry run has configs only).

    Raises ModelError for a model that is missing, of another kind, or whose tokenizer or template is another one.
    """
    policy = find_start(config.model.path, None).path
    wanted = config.models.reference
    if wanted is None:
        return policy, None if config.lora.enabled else policy
    reference = find_start(wanted, None)
    if config.models.has_teacher:  # see stages/distill/teacher.py
        return policy, reference.path
    # Its EOS may differ; see training/run/model/end_tokens.py.
    path = reference.adapter or reference.path
    # This run's data may give both their first template.
    lacks_template = (
        config.data.template == "auto" and find(path).template == find(str(config.model.path)).template == "none"
    )
    differs = token_mismatch(
        bundle, path, None, config.model.trust_remote_code, with_roles=False, allows_none=lacks_template
    )
    if differs:
        raise ModelError(f"{config.models.reference_key}: {wanted} {differs}; KL compares the two token by token")
    return policy, reference.path


def token_mismatch(
    bundle: TokenizerBundle | None,
    path: str,
    revision: str | None,
    trust_remote_code: bool,
    with_roles: bool = True,
    allows_none: bool = False,
) -> str | None:
    """What is wrong with tokenizer or template of a model that will read the policy's tokens; None = they are the same,
    as far as is known: a model without its run does not tell its template. bundle: the policy's, None = not known.
    allows_none: accept templates that `differ_by_rows`."""
    if bundle is None:
        return None
    tokenizer = bundle.tokenizer
    question = (path, revision, trust_remote_code, with_roles)
    key = (question, len(tokenizer), repr(tokenizer.special_tokens_map), repr(bundle.template), bundle.has_images)
    known = _COMPARED.setdefault(tokenizer, {})
    if key not in known:
        try:
            known[key] = _template_if_same_tokens(bundle, *question)
        except ModelError as error:
            return f"has no tokenizer to compare with the policy's ({error})"
    template = known[key]
    if template is None:
        return "has a different tokenizer from the policy"
    names = (template.name, bundle.template.name)
    may_differ = set(names) == {"none", "transcript"} or (allows_none and differ_by_rows(*names))
    if template.jinja != bundle.template.jinja and not may_differ:
        ours = bundle.template.name
        return (
            f"was trained with the template {template.name}, but the policy uses {ours}; train it again with"
            f" `rlhf {find(path).manifest.get('stage')} data.template={ours}`"
        )
    return image_mismatch(bundle, path, revision)


def _template_if_same_tokens(
    bundle: TokenizerBundle, path: str, revision: str | None, trust_remote_code: bool, with_roles: bool
) -> Template | None:
    """Return a model's template, or None if its tokenizer differs from the policy's. Raises ModelError."""
    found = find(path)
    theirs = tokenizer_of(found, revision, trust_remote_code)
    template = bundle.template
    if found.template is not None:
        processor = bundle.used_processor.of_model(found, revision) if bundle.used_processor else None
        template = resolve_model_template("auto", found.manifest, theirs, processor, bundle.has_images)
    digests = {tokenizer_digest(each, with_pad=False, with_roles=with_roles) for each in (theirs, bundle.tokenizer)}
    return template if len(digests) == 1 else None


class CriticSource(NamedTuple):
    """The model that the critic starts from.

    Attributes:
        path: A classifier, or a causal LM that gets a new head.
        adapter: An adapter on that model whose training continues, if any.
        about: A description for the user.
        scale: Turns the head's output into a value; None for an untrained head.
        why_not_reward: The reason if `auto` has found no reward model to start from.
    """

    path: str
    revision: str | None
    adapter: str | None
    about: str
    scale: ScoreScale | None = None
    why_not_reward: str = ""


def find_critic(config: RlConfig, bundle: TokenizerBundle | None, policy: str) -> CriticSource | None:
    """policy: directory or hub id; bundle: as for find_paths. None without a critic.

    Raises ModelError for a model that cannot be one.
    """
    wanted = config.models.critic
    trust = config.model.trust_remote_code
    if wanted is None:
        return None
    if config.models.continued_run is not None:
        return _continued_critic(Path(config.models.continued_run).expanduser(), trust)
    start = find_start(config.model.path, config.model.revision)
    from_policy = CriticSource(policy, start.revision, start.adapter, "the policy's weights with a new head")
    if wanted == "policy":
        return from_policy
    if wanted not in ("auto", "reward"):
        found = find_model(wanted, "policy", "reward", weights=False)
        unfit = _why_unfit(found, None, trust, config, bundle)
        if unfit is not None:
            raise ModelError(f"ppo.critic: {wanted} {unfit}")
        stored = reward_head.read_reward_config(found.path, trust_remote_code=trust)
        scale = reward_head.score_scale(stored) if is_classifier(stored) else None
        head = reward_head.describe_stored_head(wanted)
        return CriticSource(found.path, None, None, f"{wanted}; {head}" if head else wanted, scale)
    reasons = []
    for number, source in enumerate(config.reward.sources):
        if source.type != "model":
            continue
        if source.weight <= 0:
            reasons.append(f"{source.path} has weight {source.weight:g}, so its score is not optimized")
            continue
        found = locate(str(source.path), f"reward.sources[{number}].path")
        unfit = _why_unfit(found, source.revision, source.trust_remote_code, config, bundle)
        if unfit is not None:
            reasons.append(f"{source.path} {unfit}")
            continue
        about = f"the reward model {source.path} with a new head"
        if found.is_adapter:
            return CriticSource(*found.weights(None), found.path, f"{about}, continuing its adapter")
        return CriticSource(found.path, source.revision, None, about)
    why_not = "; ".join(reasons) or "there is no reward source of type model"
    if wanted == "reward":
        raise ModelError(f"ppo.critic: reward is not possible: {why_not}. Use ppo.critic=policy or auto")
    return from_policy._replace(why_not_reward=why_not)


def _continued_critic(run_dir: Path, trust_remote_code: bool) -> CriticSource:
    found = find_readable(str(critic_of(run_dir)))
    scale = reward_head.score_scale(read_scoring_config(found, None, trust_remote_code))
    return CriticSource(*found.weights(None), found.path if found.is_adapter else None, found.path, scale)


def _why_unfit(
    found: Artifact, revision: str | None, trust_remote_code: bool, config: RlConfig, bundle: TokenizerBundle | None
) -> str | None:
    """Why a critic cannot start from this model; None when it can."""
    unfit = why_no_critic(found, config)
    if unfit is not None:
        return unfit
    try:
        architecture = reward_head.load_reward_config(*found.weights(revision), config.model.trust_remote_code)
        num_labels = max(architecture.num_labels, head_rows(Path(found.path)) if found.is_adapter else 1)
        if reward_head.stores_pooled_head(found, architecture):
            return "has a pooled head; a critic needs a value for each token"
        runs_own_code = trust_remote_code and remote_class(architecture, AUTO_CLASSIFIER)
        if runs_own_code and not reward_head.reads_last_token(meta_model(architecture, trust_remote_code=True)):
            return "has its own kind of head; a critic needs a linear one"
    except ModelError as error:
        return f"cannot become a critic ({error})"
    longest = config.data.max_prompt_length + config.generation.max_new_tokens
    if longest > num_positions(architecture):
        return f"has a context length of {num_positions(architecture)}; a critic reads all {longest} tokens"
    if num_labels != 1:
        return f"has {num_labels} labels; a critic has one score"
    allows_none = config.models.critic != "auto" or trained_on(found) == "text"
    differs = token_mismatch(bundle, found.path, revision, trust_remote_code, allows_none=allows_none)
    return f"{differs}; a critic reads the policy's tokens" if differs else None
