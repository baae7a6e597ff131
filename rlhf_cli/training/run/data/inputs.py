"""Load the tokenizer, the chat template and the tokenized data of a run."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from rlhf_cli.common.files import directory_aside
from rlhf_cli.common.presence import is_dir
from rlhf_cli.data.prepare.comparisons import PreparedComparisons, comparison_texts, prepare_comparisons
from rlhf_cli.data.prepare.conversations import check_episode_marks, check_marks, trained_template
from rlhf_cli.data.prepare.feedback import prepare_feedback
from rlhf_cli.data.prepare.prompts import PreparedPrompts, ToolsOfRow, prepare_prompts
from rlhf_cli.data.prepare.record import Prepare
from rlhf_cli.data.prepare.text import PreparedText, prepare_text, train_texts
from rlhf_cli.data.render.score_token import (
    OWN_TOKEN,
    ScoreToken,
)
from rlhf_cli.data.render.templates import (
    TEMPLATES,
    Template,
    TemplateChoice,
    as_trained,
    describe,
    named_template,
    resolve_template,
)
from rlhf_cli.distributed.ranks import local_first, long_work
from rlhf_cli.models.heads import reward_head
from rlhf_cli.models.load import (
    load_config,
)
from rlhf_cli.models.save import save_new_tokenizer
from rlhf_cli.models.tokenizer import (
    PAD,
    add_extra_tokens,
    load_tokenizer,
    tokenizer_digest,
    tokenizer_of,
    train_tokenizer,
)
from rlhf_cli.models.vision.processor import Processor
from rlhf_cli.models.vision.template import resolve_model_template
from rlhf_cli.options.schema import (
    FeedbackDataConfig,
    LoadedModelConfig,
    PreferenceDataConfig,
    PromptDataConfig,
    RlConfig,
    SupervisedConfig,
)
from rlhf_cli.options.schema.data import TemplatedSourceConfig, TokenSourceConfig
from rlhf_cli.options.schema.model import ModelConfig, TokenizerConfig
from rlhf_cli.store.artifacts import find
from rlhf_cli.training.run.data.applied_template import applied_template, format_of
from rlhf_cli.training.run.data.as_started import pad_as_started, template_as_started, token_as_started
from rlhf_cli.training.run.data.first_template import has_unused_template, with_first_template
from rlhf_cli.training.run.data.leakage import (
    eval_rows_seen,
    prompt_digests,
    record_prompts,
    row_digests,
    trained_digests,
)
from rlhf_cli.training.run.data.new_rows import record_held_out
from rlhf_cli.training.run.data.overlap import prepare_apart
from rlhf_cli.training.run.data.record import Role, load_on_all_ranks, load_on_main_rank
from rlhf_cli.training.run.data.shared_prompts import prompts_from_main
from rlhf_cli.training.run.data.shown_inputs import FIRST_ROW, show_inputs, training_inputs
from rlhf_cli.training.run.session import Run

Dataset = PreparedText | PreparedComparisons


class TokenizerBundle(NamedTuple):
    """A tokenizer and the template of its dialogues. new_tokens: added to a pretrained tokenizer, and to be learnt.
    processor: of images; None for a model that is trained from scratch.
    has_images, image_tokens: of the data, and the most in a row; see `training.images.for_data`.
    score_token: where `rlhf rm` reads the score. trained_on: the format of its rows."""

    tokenizer: Any
    template: Template
    new_tokens: int
    processor: Processor | None = None
    has_images: bool = False
    image_tokens: int = 0
    score_token: ScoreToken = OWN_TOKEN
    trained_on: str | None = None

    @property
    def used_processor(self) -> Processor | None:
        """None unless the run's data has images."""
        return self.processor if self.has_images else None

    def as_applied(self, config: SupervisedConfig, data: Dataset) -> TokenizerBundle:
        """The bundle with the template to record for a model that is trained on this data."""
        bundle = self
        if config.HAS_SCORE_HEAD and isinstance(data, PreparedComparisons):
            format = format_of(data, self.template, self.tokenizer)
            template = applied_template(config, format, self.template, self.tokenizer)
            bundle = self._replace(template=template, trained_on=format)
        return bundle.as_trained(config.data, data.info)

    def as_trained(self, data: TemplatedSourceConfig, infos: list[dict[str, Any]]) -> TokenizerBundle:
        """The bundle whose template tells later stages about the conversations in these sources."""
        return self._replace(template=trained_template(data, self.template, infos))


def load_tokenizer_bundle(
    config: SupervisedConfig, run_dir: Path, run: Run | None, expects_images: bool | None = None
) -> TokenizerBundle:
    """The tokenizer, loaded, or trained on the training rows and kept in the run directory. run: None in a dry run."""
    settings = config.model.tokenizer
    if settings.train == "none":
        bundle = pretrained_tokenizer_bundle(config.model, config.data, run, config.HAS_SCORE_HEAD, expects_images)
        if has_unused_template(config, bundle.tokenizer):
            return bundle._replace(
                template=resolve_template(replace(config.data, template="tokenizer"), None, bundle.tokenizer)
            )
        return _with_marks(bundle, config, run)
    options = with_first_template(config, TEMPLATES["none"], run)
    folder = run_dir / "tokenizer"
    with nullcontext() if run is None else long_work():  # the other ranks wait for the files
        if (run is None or run.ranks.is_main) and not is_dir(folder):
            template = named_template(options.template)._replace(system_prompt=options.system_prompt or "")
            read_texts: Any = comparison_texts if isinstance(config.data, PreferenceDataConfig) else train_texts
            trained = train_tokenizer(settings.train, read_texts(config.data, template), settings.vocab_size)
            with directory_aside(folder) as aside:
                save_new_tokenizer(trained, aside)
    tokenizer = load_tokenizer(folder)
    new_tokens = add_extra_tokens(tokenizer, settings.extra_tokens)
    return TokenizerBundle(tokenizer, template_as_started(resolve_template(options, None, tokenizer), run), new_tokens)


def load_policy_bundle(config: RlConfig, run: Run | None = None, expects_images: bool | None = None) -> TokenizerBundle:
    """The tokenizer and template of a stage that trains on prompts. run: None in a dry run."""
    bundle = pretrained_tokenizer_bundle(config.model, config.data, run, expects_images=expects_images)
    bundle = _with_marks(bundle, config, run)
    if config.environment.is_enabled:
        check_episode_marks(config.data, bundle.template)
    return bundle


def _with_marks(bundle: TokenizerBundle, config: SupervisedConfig | RlConfig, run: Run | None) -> TokenizerBundle:
    if bundle.template.name != "none" or (options := with_first_template(config, bundle.template, run)) is config.data:
        return bundle
    return bundle._replace(template=resolve_template(options, None, bundle.tokenizer))


def pretrained_tokenizer_bundle(
    model: LoadedModelConfig,
    template: TemplateChoice,
    run: Run | None = None,
    scores: bool = False,
    expects_images: bool | None = None,
) -> TokenizerBundle:
    """What comes with a model, or what it names instead. run: None in a dry run; scores: whether the model will score
    texts, see ensure_pad; expects_images: see resolve_model_template."""
    settings = model.tokenizer if isinstance(model, ModelConfig) else TokenizerConfig()
    source = settings.path or model.path
    assert source is not None, "checked by the schema"
    found = find(source, "policy", "reward")
    revision = None if settings.path else model.revision  # it names a state of model.path only
    # Else an encoder is refused for its tokenizer; local ones were looked at before.
    if not (settings.path or found.is_local):
        (reward_head.load_reward_config if scores else load_config)(found.path, revision, model.trust_remote_code)
    tokenizer = tokenizer_of(found, revision, model.trust_remote_code)
    had_template = bool(tokenizer.chat_template)
    token = token_as_started(model, tokenizer, template, run) if scores else OWN_TOKEN
    if pad_as_started(tokenizer, run, apart=scores and token.pad_id != tokenizer.eos_token_id):
        report = print if run is None else run.say
        report(f"padding: the tokenizer has no usable pad token, so {PAD} is added ({len(tokenizer)} tokens)")
    new_tokens = add_extra_tokens(tokenizer, settings.extra_tokens)
    stored = None if Path(found.path) == Path(source).expanduser() else found.manifest  # a run's, not its model/ alone
    processor = None
    if model.path:
        processor = Processor(find(model.path, "policy", "reward") if settings.path else found, model.revision, model)
    resolved = resolve_model_template(template, stored, tokenizer, processor, expects_images)
    resolved = template_as_started(as_trained(resolved, found.manifest), run)
    if scores and tokenizer.chat_template and not had_template:  # it has its processor's now
        token = token_as_started(model, tokenizer, template, run)
    return TokenizerBundle(tokenizer, resolved, new_tokens, processor, score_token=token)


AddRows = Callable[[Any, TokenizerBundle], Any]  # appends training rows that a stage makes from the prepared ones


def prepare_rows(data: TokenSourceConfig, bundle: TokenizerBundle, report: Callable[[str], None]) -> Any:
    """PreparedText, or PreparedComparisons of pairs, rankings or labels."""
    prepare: Any = prepare_text
    if isinstance(data, PreferenceDataConfig):
        prepare = partial(prepare_comparisons, score_token=bundle.score_token)
    if isinstance(data, FeedbackDataConfig):
        prepare = prepare_feedback
    digest = tokenizer_digest(bundle.tokenizer)
    arguments = (bundle.tokenizer, digest, bundle.template, report, bundle.processor)
    prepared = prepare_apart(data, lambda options: prepare(options, *arguments), report)
    if isinstance(data, TemplatedSourceConfig) and data.LENGTH_KEY:  # otherwise it is not the stage's own data
        check_marks(data, bundle.template, prepared.info)
    return prepared


def load_rows(data: TokenSourceConfig, bundle: TokenizerBundle, run: Run, role: Role | None = None) -> Any:
    """Run `prepare_rows` on the first rank of each node; the others find the tokens in the cache.

    role: under which the run records them, to resume on the same tokens; None if it does not train on them.
    """

    def prepare(options: TokenSourceConfig) -> Any:
        return prepare_rows(options, bundle, run.say if run.ranks.is_main else print)

    if role is not None:
        return load_on_all_ranks(run, role, data, prepare)
    with local_first(run.ranks):
        return prepare(data)


def prepare_rl_prompts(
    data: PromptDataConfig, bundle: TokenizerBundle, report: Callable[[str], None], tools: ToolsOfRow | None
) -> Any:
    arguments = (bundle.tokenizer, bundle.template, report, tools, bundle.processor)
    return prepare_apart(data, lambda options: prepare_prompts(options, *arguments), report)


def load_prompts(
    data: PromptDataConfig, bundle: TokenizerBundle, run: Run, tools: ToolsOfRow | None = None
) -> PreparedPrompts:
    """The prompts that a run trains on, read by rank 0 for all."""
    prepare: Prepare[PreparedPrompts] = partial(prepare_rl_prompts, bundle=bundle, report=run.say, tools=tools)
    run.announce("reading and tokenizing the prompts")
    prompts = prompts_from_main(lambda: load_on_main_rank(run, "data", data, prepare), run.ranks, run.run_dir)
    if run.ranks.is_main:
        record_prompts(run.run_dir, prompts.train, prompts.eval)
        if prompts.eval:
            record_held_out(run.run_dir, data, prompt_digests(prompts.train), prompt_digests(prompts.eval))
    return prompts


def load_data(config: SupervisedConfig, run: Run) -> tuple[TokenizerBundle, Any]:
    """What load_tokenizer_bundle and prepare_rows give.

    The digests of what is trained on are kept in the run directory; evaluation rows that an earlier stage
    trained on are counted and reported.
    """
    run.announce("reading and tokenizing the data")
    bundle = load_tokenizer_bundle(config, run.run_dir, run)
    data = load_rows(config.data, bundle, run, "data")
    bundle = bundle.as_applied(config, data)
    run.update_manifest(**bundle.template.manifest_entries, trained_on=bundle.trained_on, data=data.info)
    if isinstance(data, PreparedComparisons):
        held_out = f"{len(data.eval)} to evaluate on" if data.eval is not None else "none to evaluate on"
        run.say(f"{data.kind}: {np.count_nonzero(data.train.repeats)} to train on, {held_out}")
    run.say(describe_template(bundle, data))
    show_inputs(run.display, FIRST_ROW, training_inputs(data, bundle.tokenizer, config.HAS_SCORE_HEAD), is_detail=True)
    record_rows(data, run)
    return bundle, data


def record_rows(data: Dataset, run: Run[Any]) -> None:
    """Keep the digests of the training rows, and report evaluation rows that an earlier run trained on."""
    if run.ranks.is_main:
        leaked = eval_rows_seen(run.run_dir, data)
        if data.eval is not None:
            run.update_manifest(eval_rows_seen=[entry._asdict() for entry in leaked])
            record_held_out(run.run_dir, run.config.data, trained_digests(data.train), row_digests(data.eval)[0])


def describe_template(bundle: TokenizerBundle, data: Dataset) -> str:
    """A line for people, with what is hardly ever meant."""
    template = bundle.template
    line = f"template: {describe(template)}"
    if isinstance(data, PreparedText):
        formats = {name for info in data.info for name in info["formats"]}
        has_dialogues = bool(formats - {"text_only", "tokenized"})
        if "tokenized" in formats:
            line += "; it is saved with the model, but not applied to tokenized rows"
    else:
        has_dialogues = data.templated
        line += "" if has_dialogues else "; rows without a prompt are read as plain text"
    if template.name == "none" and has_dialogues:
        line += "; it adds nothing between prompt and response (data.template=hh, chatml or alpaca does)"
    return line


def shown_text(bundle: TokenizerBundle, token_ids: np.ndarray) -> str:
    """The text of tokens, with one image token in place of each run of them."""
    if (processor := bundle.used_processor) is not None:
        is_image = token_ids == processor.token_id
        token_ids = token_ids[~(is_image & np.append(False, is_image[:-1]))]
    return str(bundle.tokenizer.decode(token_ids.tolist()))
