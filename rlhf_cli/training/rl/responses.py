"""Generate responses without training: what `rlhf generate` and `rlhf evaluate` share.

Shapes: N prompts, K responses to each; response number i answers prompt i // K.
"""

from __future__ import annotations

from collections import ChainMap
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.common.notices import notify
from rlhf_cli.data.parse.samples import CORRECT, has_verdict
from rlhf_cli.data.prepare.conversations import check_episode_marks
from rlhf_cli.data.prepare.prompts import Prompt, prepare_prompts
from rlhf_cli.data.prompts.sequence import image_prompts, longest_prompt
from rlhf_cli.data.rows import PROMPT_ROW, prompt_value, transcript_columns, with_columns
from rlhf_cli.data.sample import Sample
from rlhf_cli.distributed.ranks import broadcast_object, gather_objects, long_work
from rlhf_cli.environment.agent.starts import LIMIT_IN_FILE_ORDER, check_in_file_order, start_failure
from rlhf_cli.environment.agent.terms import Terms
from rlhf_cli.environment.runner import open_episodes
from rlhf_cli.environment.toolbox import Toolbox
from rlhf_cli.errors import ConfigError, Problem
from rlhf_cli.models.compiled.probe import compile_for_inference
from rlhf_cli.models.policy import open_processor, open_tokenizer
from rlhf_cli.options import schema
from rlhf_cli.options.automatic.lengths import SHORT_LIMIT
from rlhf_cli.options.schema.options import Unset
from rlhf_cli.reward.columns import columns_to_store
from rlhf_cli.reward.function.arguments import is_conversational, prompt_messages
from rlhf_cli.reward.source import ResponseFormat, ScoredText, response_format
from rlhf_cli.rollout.driver import run_jobs
from rlhf_cli.rollout.engine import BuiltinEngine, RolloutEngine
from rlhf_cli.rollout.jobs import Job, request_for
from rlhf_cli.rollout.policy_loader import PolicyLoader
from rlhf_cli.rollout.stops import kept_part
from rlhf_cli.rollout.storage import Row, open_to_append, response_line, scan_responses
from rlhf_cli.rollout.vllm.client import open_vllm
from rlhf_cli.training.plan.inference import WritingStageConfig, plan_generation
from rlhf_cli.training.rl.generation import new_workload
from rlhf_cli.training.run.data import images
from rlhf_cli.training.run.partial import Progress, code_key, input_digest, open_unfinished
from rlhf_cli.training.run.session import Run

# A rank holds only this many prompts at a time. They far outnumber an engine's batch, so it seldom runs empty.
PROMPTS_AT_ONCE = 8192


class Questions(NamedTuple):
    """Prompts as a policy reads them. format: what its tokens mean; info: of each entry of data.path, for the manifest;
    digest: of all that the prompts come from, tokenizer and template among it."""

    prompts: Sequence[Prompt]
    format: ResponseFormat
    info: list[dict[str, Any]]
    digest: str

    @property
    def has_images(self) -> bool:
        return bool(image_prompts(self.prompts))


def read_questions(
    model: schema.ReadModelConfig,
    data: schema.PromptSourceConfig,
    report: Callable[[str], None],
    toolbox: Toolbox | None = None,
) -> Questions:
    """Read the prompts for the policy at model.path, which is not loaded. Raises RlhfError."""
    tokenizer, template = open_tokenizer(model, data)
    if toolbox is not None:
        check_episode_marks(data, template)
    tools = toolbox.tools_of if toolbox else None
    options = schema.PromptDataConfig(**vars(data))
    found = prepare_prompts(options, tokenizer, template, report, tools=tools, processor=open_processor(model))
    if model.processor_kwargs and not images.has_images(found):
        raise ConfigError(Problem("model.processor_kwargs", images.UNUSED))
    return Questions(found.train, response_format(tokenizer, template), found.info, found.digest)


def responses_folder(
    run: Run[WritingStageConfig], model: schema.ReadModelConfig, questions: Questions, alone: bool = True
) -> Path:
    """Where the responses of a policy are kept: see session.open_unfinished. Rank 0 only."""
    settings, sampling = run.config.responses, run.config.generation
    place = input_digest(run, model.path) or model.path
    drawn = {name: value for name, value in schema.to_dict(sampling).items() if name not in ("engine", "vllm")}
    options = [schema.to_dict(model) | {"path": place}, drawn | {"batch_size": None}]
    if sampling.vllm.arguments:
        options.append(sampling.vllm.arguments)
    if any(map(kept_part, sampling.stop)):
        options.append({"keeps_closing_tags": True})
    environment = run.config.environment
    if environment.is_enabled:
        code = [Path(file).expanduser().read_bytes().hex() for file in environment.files.values()]
        names = ["path", "agent", *(f"tools[{number}].path" for number in range(len(environment.tools)))]
        code += filter(None, (code_key(run, f"environment.{name}") for name in names))
        described = schema.to_dict(environment) | {"timeout": None, "max_concurrent": None, "code": code}
        if not environment.agent:
            del described["agent"], described["extra_prompt_tokens"]
        options.append(described)
    numbers = [settings.samples_per_prompt, settings.seed]
    sources = [prompt.source for prompt in questions.prompts]
    return open_unfinished(run, [questions.digest, sources, options, numbers], alone=alone)


def generate_responses(
    run: Run[WritingStageConfig],
    policy: PolicyLoader,
    questions: Questions,
    sampling: schema.WritingConfig,
    folder: Path,
    count: int | None = None,
) -> None:
    """Add to `folder` those of the N x K responses that it lacks; see `stored_samples`. All ranks call it.

    With the built-in engine, a response depends only on the policy, its prompt, its index among the responses to that
    prompt, the seed and the sampling options.

    Args:
        policy: Not loaded if no response is missing.
        sampling: With `engine` resolved to own or vllm.
        count: K, if it is not the stage's.

    Raises:
        StopRequested: On all ranks, if any was asked to stop. The responses that were complete by then are kept.
    """
    ranks = run.ranks
    settings = run.config.responses
    prompts = questions.prompts
    count = count or settings.samples_per_prompt
    total = len(prompts) * count
    known = broadcast_object({row["sample"] for _, _, row in scan_responses(folder)} if ranks.is_main else set[int]())
    missing = [row for row in range(len(prompts)) if not known.issuperset(range(row * count, (row + 1) * count))]
    if not missing:
        return
    length = longest_prompt(prompts) + sampling.max_new_tokens
    length += run.config.environment.num_extra_tokens
    num_responses = len(missing) * count
    planned = plan_generation(policy.settings, sampling, length, ranks, questions.has_images, num_responses)
    rollout = schema.RolloutConfig(**vars(planned))
    terms = Terms.of(run.config)
    episodes = open_episodes(run.config.environment, policy.tokenizer, questions.format.template, settings.seed, terms)
    engine: RolloutEngine
    with ExitStack() as stack:
        if sampling.engine == "vllm":
            size = rollout.vllm.tensor_parallel
            run.say("starting vLLM" + (f" with generation.vllm.tensor_parallel={size}" if size > 1 else ""))
            seed = [settings.seed, len(known)]  # a resumed run must not replay the same noise
            engine = stack.enter_context(
                open_vllm(
                    policy.on_cpu, policy.tokenizer, rollout, ranks, folder / "vllm", length, seed, policy.processor
                )
            )
        else:
            run.announce("loading the model")
            with long_work():
                compile_for_inference(policy.on_device(), ranks.device)
            engine = BuiltinEngine(policy.for_generation, policy.tokenizer, settings.seed)
        file = stack.enter_context(open_to_append(folder / f"written_{ranks.rank}.jsonl"))
        progress = Progress(run, len(known), total, "response")
        failures: dict[int, str] = {}
        unwritten: list[str] = []  # failed starts, which are repeated on resume if they stop the run

        def on_sample(number: int, sample: Sample) -> None:
            if failure := start_failure(sample):
                failures[number] = failure
                unwritten.append(response_line(number, sample))
            else:
                file.write(response_line(number, sample))
            progress.advance(1)

        def should_stop() -> bool:
            return bool(run.watch.requested)

        size = PROMPTS_AT_ONCE * ranks.world_size
        first = LIMIT_IN_FILE_ORDER if run.config.environment.agent else size  # a broken agent must stop the run early
        for start, end in pairwise([0, *range(first, len(missing), size), len(missing)]):
            mine = missing[start + ranks.rank : end : ranks.world_size]
            jobs = dict(_jobs(prompts, mine, count, known, sampling.max_new_tokens))
            with closing(new_workload(episodes)) as workload:
                run_jobs(
                    engine,
                    workload,
                    jobs,
                    rollout,
                    policy.stop,
                    on_sample=on_sample,
                    should_stop=should_stop,
                    keeps_samples=False,
                )
            check_in_file_order(ChainMap(*gather_objects(failures)), len(prompts), count)
            while unwritten:
                file.write(unwritten.pop())
    run.raise_if_stop_requested()
    progress.show(total)


def warn_of_truncation(run: Run[WritingStageConfig], name: str, questions: Questions, fraction: float) -> None:
    """Warn if this fraction of a policy's responses is unfinished, unless it continues plain text up to a limit."""
    limit = run.config.generation.max_new_tokens
    should_end = isinstance(run.requested.generation.max_new_tokens, Unset) and limit > SHORT_LIMIT
    if fraction >= schema.AlarmConfig().truncated and (should_end or questions.format.template.name != "none"):
        options = f"generation.max_new_tokens (now {limit})"
        options += " or environment.max_turns" if run.config.environment.is_enabled else ""
        notify("unfinished", f"{fraction:.0%} of the responses of {name} are truncated; raise {options}")


def _jobs(
    prompts: Sequence[Prompt], rows: Sequence[int], count: int, known: set[int], max_new_tokens: int
) -> Iterator[tuple[int, Job]]:
    """The responses to some of the prompts that are not `known`, with their numbers. count: K."""
    for row in rows:
        prompt = prompts[row]
        for sample in range(count):
            if (number := row * count + sample) not in known:
                # The request's number does not depend on K, so raising K keeps the first responses.
                yield number, Job(prompt, request_for(prompt, row << 32 | sample, max_new_tokens))


def response_columns(text: ScoredText, sample: Sample, policy: str, number: int, **scores: Any) -> Row:
    """A row of responses.jsonl, which reads as a prompt with its response.

    Args:
        number: Among the responses to the prompt.
        scores: Further columns, before those of the prompt's row.
    """
    row: Row = {
        "prompt": text.prompt if isinstance(text.prompt, str) else prompt_value(text.prompt),
        "response": text.response_value,
        **text.mark_columns,
        "policy": policy,
        PROMPT_ROW: sample.prompt.row_number,
        "sample": number,
        "ending": sample.ending,
        "num_tokens": sample.num_sampled,
    }
    if isinstance(row["prompt"], str) and is_conversational(text):  # reward functions then receive messages again
        row["prompt_messages"] = prompt_messages(text)
    taken = [CORRECT] if has_verdict(text.columns) else []  # the verdict on an earlier response to the prompt
    return with_columns(row | scores | transcript_columns(text.prompt), columns_to_store(text), taken)
