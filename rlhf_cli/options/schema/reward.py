"""What scores a response."""

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from urllib.parse import urlsplit

from rlhf_cli.errors import Problem, masked
from rlhf_cli.options.schema import source_options
from rlhf_cli.options.schema.data import TemplateName, template_problems
from rlhf_cli.options.schema.env_texts import public
from rlhf_cli.options.schema.options import IntOrAuto, Names, Options, UnsetInt, distinct, opt, unread
from rlhf_cli.options.schema.source_types import RESPONSES_PER_TIMEOUT, SOURCE_TYPES, SourceType, type_of
from rlhf_cli.options.schema.where import check_where

if TYPE_CHECKING:
    TypeName = str
else:
    TypeName = Literal[tuple(SOURCE_TYPES)]

OWN_MOMENTS = ("initial", "running")
MOMENTS_HELP = (
    "the mean and standard deviation that reward.normalize uses; manifest: each reward model's own, stored by `rlhf"
    " rm`; initial: the total reward's in the first iteration; running: the total reward's in all iterations so far"
)
BATCH_HELP = (
    "sequences per request to an http source, or per forward pass of a reward model; above 1, a pass may hold more"
    " short sequences in the same memory"
)
PASSES_ABOVE = 0.5
PASSES_ABOVE_HELP = "a response passes a verifier other than math and code if its unweighted value is above this"
ANY_CONTEXT = 2**30  # a source's max_length that truncates at its model's context length


@dataclass
class RewardSourceConfig(Options):
    type: TypeName = opt("model", "; ".join(f"{name}: {kind.summary}" for name, kind in SOURCE_TYPES.items()))
    path: str | None = opt(
        None,
        "model, classifier: run directory, model directory or Hub id; function: the .py file (null = import it)",
        names=Names(lambda source: type_of(source).path_kind, function="function"),
    )
    revision: str | None = opt(None, "model, classifier: branch, tag or commit of a Hub id")
    name: str | None = opt(None, "name in logs and metrics; null = the type, numbered if it occurs more than once")
    weight: float = opt(1.0, "weight in the sum of all sources; 0 = only log it")
    held_out_only: bool = opt(
        False, "with weight 0, in training runs: score only held-out prompts, never the responses that are trained on"
    )
    where: dict[str, Any] = opt(
        {}, "score only the rows that have one of these values in each named column, e.g. {dataset: [gsm8k, MATH]}"
    )
    verifier: bool | None = opt(
        None,
        "it decides whether a response is correct; null = math and code do, or else a row's only weighted source if"
        " that is pass/fail",
        before=None,
    )
    label: str | int | None = opt(None, "classifier: the label to reward, by name or index")
    measure: Literal["log_prob", "probability", "margin", "logit"] = opt(
        "log_prob",
        "classifier: the label's log-probability or probability; margin = its logit minus the largest other one; logit"
        " = its raw output, for a head whose outputs are separate scores",
    )
    sees: Literal["dialogue", "response"] = opt(
        "dialogue", "model, classifier: dialogue = prompt and response; response = the response alone"
    )
    template: TemplateName = opt("auto", "model, classifier: chat template; see data.template", names="template")
    append_eos: bool | None = opt(
        None,
        "model, classifier: for plain text, true = append EOS and read the score there; false = use the tokens of"
        " tokenizer(text); null = as the model's files show",
    )
    max_length: int | None = opt(
        None,
        "model, classifier: maximum input tokens, beyond which prompt and response are truncated; null = the context"
        " length, and only the prompt is truncated",
        ge=2,
    )
    strict_template: bool = opt(True, "model, classifier: see data.strict_template")
    dtype: Literal["auto", "bf16", "fp32", "fp16"] = opt("auto", "model, classifier: precision; see model.dtype")
    trust_remote_code: bool = opt(False, "model, classifier: run Python code that ships with the model")
    images: Literal["read", "ignore"] = opt(
        "read",
        "model, classifier, judge, http: read = it gets the images of a prompt; ignore = it gets only the text",
        before="read",
    )
    processor_kwargs: dict[str, Any] = opt(
        {}, "model, classifier: settings of its own image processor; see model.processor_kwargs", before={}
    )
    function: str | None = opt(
        None, "function: its name in the file at path, or a dotted name such as my_package.reward"
    )
    kwargs: dict[str, Any] = opt({}, "function: its keyword arguments, or those of a factory that returns it")
    convention: Literal["auto", "rlhf", "trl", "verl", "openrlhf", "easyr1"] = opt(
        "auto", "function: the tool whose calling convention it follows; auto = detect it from the parameter names"
    )
    messages: bool | None = opt(
        None, "function (trl convention): pass message lists instead of strings; null = if the data is conversational"
    )
    include_prompt: bool = opt(
        False, "function (verl convention): solution_str starts with the rendered prompt, as Search-R1 expects"
    )
    tokenizer: str | None = opt(
        None,
        "function, http: the model whose tokenizer gives completion_ids and chat template for responses from a file",
        names="tokenizer",
    )
    responses_per_call: int | None = opt(
        None,
        "function: divide a batch into calls of whole groups with up to this many responses, which the ranks share;"
        " null = one call",
        ge=1,
    )
    reference: str = opt(
        "reference",
        "math, rouge, judge, function: the column with the reference answer; the default also finds answer,"
        " ground_truth, reward_model.ground_truth and solution",
    )
    rouge: Literal["rouge1", "rouge2", "rougeL"] = opt("rougeL", "rouge: the F-measure to use")
    url: str | None = opt(
        None,
        "judge: an OpenAI-compatible endpoint, e.g. http://localhost:8000/v1; http: a server that receives {prompts,"
        " responses, columns} and returns {rewards: [...]}",
    )
    headers_env: dict[str, str] = opt(
        {},
        "judge, http: request headers and the environment variables that hold them, e.g. {Authorization: REWARD_AUTH}",
    )
    timeout: float = opt(
        30.0,
        "judge, http, function: seconds to wait for each request or call; a function's call with over"
        f" {RESPONSES_PER_TIMEOUT} responses gets more in proportion; the default is 600 for a judge and 1800 for a"
        " function",
        gt=0,
        affects_result=False,
    )
    retries: int = opt(
        4,
        "judge, http: retries after a judge's invalid reply, or if the server has never been reached",
        ge=0,
        affects_result=False,
    )
    dry_run_request: bool = opt(
        False, "judge, http: let --dry-run send requests for one row, which may cost money", affects_result=False
    )
    model: str | None = opt(None, "judge: the model's name on the server")
    rubric: str | None = opt(None, "judge: the grading criteria; null = correct, helpful, clear and harmless")
    rubric_column: str = opt("rubric", "judge: the column with a row's own criteria, which are added to rubric")
    use_reference: bool = opt(False, "judge: show it the row's reference answer")
    show_reasoning: bool | None = opt(
        None,
        "model, classifier, judge: it also reads the reasoning that starts a response; null = true, but false for a"
        " judge",
        before=True,
    )
    mode: Literal["score", "rank"] = opt(
        "score",
        "judge: score = grade each response, as a reward from 0 to 1; rank = compare the responses to a prompt"
        " pairwise in both orders, with the win rate as the reward",
    )
    opponents: int | None = opt(
        None,
        "judge, mode=rank: responses that each one is compared with (an even number); null = its whole group",
        ge=2,
    )
    prompt: str | None = opt(
        None,
        "judge, mode=rank: the question that compares two responses, with {prompt}, {a}, {b}, {rubric} and, with"
        " use_reference, {reference}; it must ask for [[A]], [[B]] or [[C]] (a tie), or for that letter alone; null ="
        " the built-in one",
    )
    temperature: float | None = opt(None, "judge: sampling temperature; null = the server's default", ge=0)
    max_tokens: int | None = opt(
        None, "judge: maximum tokens per verdict, reasoning included; null = no limit", ge=1, affects_result=False
    )
    reasoning_effort: str | None = opt(None, "judge: passed to reasoning models, e.g. low; null = the server's default")
    parallel: int = opt(32, "judge: concurrent requests, in total over all ranks", before=8, ge=1, affects_result=False)
    price: list[float] | None = opt(
        None, "judge: [input, output] price per million tokens; null = log no cost", ge=0, affects_result=False
    )
    sandbox: Literal["bwrap", "none"] = opt(
        "bwrap",
        "code: bwrap = run in bubblewrap, without network or your files; none = generated code runs with your"
        " permissions and can read, send and delete whatever you can",
    )
    partial_credit: bool = opt(False, "code: reward the fraction of tests passed, instead of 1 for passing all")
    time_limit: int = opt(
        5, "code: CPU seconds for a program, or for each of its input/output cases; math: per response", ge=1
    )
    memory_limit: int = opt(1024, "code: MB of memory for a program, and for its tests", ge=64)
    workers: int | None = opt(
        None, "code: concurrent programs on each rank; null = the node's cores / its ranks", ge=1, affects_result=False
    )

    @staticmethod
    def type_defaults(values: Mapping[str, Any]) -> dict[str, Any]:
        return {"show_reasoning": False, **type_of(values).defaults}

    @property
    def kind(self) -> SourceType:
        return type_of({"type": self.type})

    @property
    def reads_whole_response(self) -> bool:
        """Whether it is a model whose context length limits what a policy may generate."""
        return self.is_model and self.max_length is None and self.show_reasoning is not False

    @property
    def is_model(self) -> bool:
        return self.kind.is_model

    @property
    def is_verifier(self) -> bool:
        """Whether it decides if a response is correct, whatever the other sources are."""
        return self.kind.has_full_marks if self.verifier is None else self.verifier

    def check(self) -> Iterator[Problem]:
        yield from template_problems(self.template)
        yield from source_options.rejected_options(self)
        yield from check_where(self.where)
        for option, description in self.kind.required.items():
            if getattr(self, option) in (None, ""):
                yield Problem(option, f"is required by type {self.type}: {description}")
        if self.type == "function" and self.function and not self.path and "." not in str(self.function):
            advice = f"set path to its file, or write module.{self.function}"
            yield Problem("function", f"{self.function!r} is not a dotted name; {advice}")
        if self.held_out_only:
            yield from self._check_held_out_only()
        if self.kind.reads("mode") and self.mode == "rank":
            yield from self._check_ranking()
        if self.kind.reads("price"):
            yield from check_price(self.price)
        if self.url and (wrong := wrong_with_url(self.url)):
            yield Problem("url", wrong)
        yield from check_headers(self.headers_env)

    def _check_held_out_only(self) -> Iterator[Problem]:
        if self.weight != 0:
            yield Problem("weight", f"got {self.weight:g}, but a held_out_only source is not trained on; set weight: 0")
        if self.type == "environment":
            yield Problem("held_out_only", "an environment computes its reward in every episode; use weight: 0 alone")
        if self.mode == "rank":
            yield Problem("mode", "rank needs several responses to a prompt, but evaluations have one; use score")

    def _check_ranking(self) -> Iterator[Problem]:
        if self.opponents is not None and self.opponents % 2:
            yield Problem("opponents", f"got {self.opponents}; allowed: an even number")
        if (prompt := self.prompt) is None:
            return
        needed = ["{prompt}", "{a}", "{b}", "{rubric}", *(["{reference}"] if self.use_reference else [])]
        if missing := [name for name in needed if name not in prompt]:
            yield Problem("prompt", f"lacks {' and '.join(missing)}; the judge sees only what is inserted there")
        if "{reference}" in prompt and not self.use_reference:
            yield Problem("prompt", "has {reference}, which requires use_reference: true")


def file_names(paths: Iterable[str]) -> dict[str, str]:
    """The name in metrics of each distinct entry of `data.path`."""
    distinct = list(dict.fromkeys(paths))
    names = unique_names([None] * len(distinct), [Path(public(path)).name or "." for path in distinct])
    return dict(zip(distinct, names, strict=True))


def unique_names(given: Sequence[str | None], defaults: Sequence[str]) -> list[str]:
    """The given names, else the defaults; one that is taken gets a number (model, model_2 ...)."""
    names: list[str] = []
    for own, default in zip(given, defaults, strict=True):
        name, number = own or default, 1
        while name in names or (not own and name in given):
            number += 1
            name = f"{own or default}_{number}"
        names.append(name)
    return names


def source_names(sources: Sequence[RewardSourceConfig]) -> list[str]:
    """The given names, else the types."""
    return unique_names([source.name for source in sources], [source.type for source in sources])


def source_labels(sources: Sequence[Mapping[str, Any]]) -> dict[str, str]:
    """Titles for the sources of a stored config, by name: an unnamed function is shown under its own name."""
    given = [str(source["name"]) if source.get("name") else None for source in sources]
    names = unique_names(given, [str(source.get("type", "model")) for source in sources])
    functions = [str(source.get("function") or "").rpartition(".")[2] for source in sources]
    labels = unique_names(given, [function or name for function, name in zip(functions, names, strict=True)])
    return dict(zip(names, labels, strict=True))


def check_price(price: list[float] | None) -> Iterator[Problem]:
    if price is not None and len(price) != 2:
        yield Problem("price", f"got {price}; allowed: [input, output], the price of a million tokens each")


def check_headers(headers_env: dict[str, str]) -> Iterator[Problem]:
    """Headers that are none, and values where the names of variables belong."""
    for header, variable in headers_env.items():
        if not re.fullmatch(r"[\w-]+", header, re.ASCII):
            yield Problem("headers_env", f"{header!r} is not a header name; e.g. {{Authorization: REWARD_AUTH}}")
        elif not re.fullmatch(r"[A-Za-z_]\w*", variable, re.ASCII):
            yield Problem(
                f"headers_env.{header}",
                "is not the name of an environment variable; put the header's value into one, and name it here",
            )


def wrong_with_url(url: str) -> str | None:
    """Secrets that would be shown, and what no request can be made of; urllib would also read file://."""
    if not url.startswith(("http://", "https://")):
        return f"got {url!r}; allowed: http://... or https://..."
    if masked(url.partition("?")[0]) != url.partition("?")[0]:
        return (
            "has a user or a password; put the Authorization header (Basic ...) into an environment variable"
            " instead: headers_env: {Authorization: VARIABLE}"
        )
    if re.search(r"[^!-~]", url):
        return "has whitespace or a non-ASCII character, perhaps from a variable; percent-encode it"
    try:
        urlsplit(url).port  # noqa: B018  (it reads the number now)
    except ValueError:
        return "has an invalid port; allowed: a number up to 65535"
    if "=***" in url:
        return "holds ***, which stands for a hidden secret; give the value, or ${oc.env:VARIABLE}"
    return None


@dataclass
class RuleConfig(Options):
    """A rule that a response should not hit. One of pattern, repeat and min_tokens says what is looked for."""

    pattern: str | None = opt(None, "regular expression to search for in the response, e.g. '#'")
    repeat: int | None = opt(
        None, "match a word or up to 8 characters repeated this many times in a row; see also ngram", ge=2
    )
    ngram: int | None = opt(None, "with repeat: match any sequence of this many words that occurs `repeat` times", ge=1)
    min_tokens: int | None = opt(None, "match responses with fewer tokens, not counting the end token", ge=1)
    name: str | None = opt(None, "name in the metrics; null = derived from the rule")
    action: Literal["score", "discard"] = opt(
        "score", "score = apply `score`; discard = do not train on the response (PPO resamples it)"
    )
    score: float = opt(
        -1.0,
        "0 or less is a penalty: a match scores at most this, and below its unpenalized peers; above 0 is a bonus that"
        " replaces the reward; the lowest matching rule applies",
    )

    def check(self) -> Iterator[Problem]:
        named = [n for n in ("pattern", "repeat", "min_tokens") if getattr(self, n) is not None]
        if len(named) != 1:
            yield Problem(
                "pattern", f"set exactly one of pattern, repeat, min_tokens; got {' and '.join(named) or 'none'}"
            )
        if self.ngram is not None and self.repeat is None:
            yield Problem("ngram", "requires repeat, e.g. {repeat: 4, ngram: 3}")
        if self.pattern is not None:
            try:
                re.compile(self.pattern)
            except re.error as error:
                yield Problem("pattern", f"{self.pattern!r} is not a valid regular expression: {error}")


def check_missing_eos(value: str, *further: str) -> Iterator[Problem]:
    if value not in further and not re.fullmatch(
        r"none|last|ignore|(set|subtract):(-?\d+(\.\d*)?(e-?\d+)?)", value, re.IGNORECASE
    ):
        allowed = ", ".join([*further, "none, last, ignore, set:VALUE, subtract:VALUE"])
        yield Problem("missing_eos", f"got {value!r}; allowed: {allowed}")


class ScorePlan(NamedTuple):
    """The options that turn the sources' values into a score; see reward/shaping.py.

    Attributes:
        is_running: The total is normalized by the statistics of the run's own rewards.
        compares_groups: A response's peers are the responses to its prompt, and not the whole batch.
        freezes_moments: Those statistics stay as the first rewards give them.
        scales_margin: The margin of missing_eos=last is in standard deviations of the first rewards, although they are
            not normalized. So a run on a reward model's raw scale ranks as a normalized one does.
    """

    sources: Sequence[RewardSourceConfig]
    clip: float | None = None
    is_running: bool = False
    rules: Sequence[RuleConfig] = ()
    missing_eos: str = "none"
    overlong_tokens: int = 0
    max_new_tokens: int = 0
    compares_groups: bool = False
    freezes_moments: bool = False
    scales_margin: bool = False

    @property
    def penalizes_length(self) -> bool:
        return self.overlong_tokens > 0 or ":" in self.missing_eos

    @property
    def ranks_truncated_last(self) -> bool:
        """This has no amount, so it is part of the reward, like a rule, and not a penalty on top of it."""
        return self.missing_eos.lower() == "last"

    @property
    def for_evaluation(self) -> ScorePlan:
        """The plan by which a run's policies are measured. Ranking truncated responses last acts only in training."""
        return self._replace(missing_eos="none") if self.ranks_truncated_last else self

    @property
    def reads_length(self) -> bool:
        return self.penalizes_length or self.ranks_truncated_last


@dataclass
class RewardConfig(Options):
    sources: list[RewardSourceConfig] = opt([], "reward sources; the reward is their weighted sum")
    normalize: bool = opt(
        False,
        "normalize scores to mean 0 and std 1: each reward model's by the statistics from its training run, or the"
        " total reward, as reward.moments selects",
    )
    clip: float | None = opt(None, "clip rewards to [-clip, clip] after normalization", gt=0)
    batch_size: int = opt(16, BATCH_HELP, ge=1)

    def check(self) -> Iterator[Problem]:
        if not self.sources:
            yield Problem("sources", "is required, e.g. reward.sources=[{type: model, path: runs/rm}]")
        yield from distinct("sources", [source.name for source in self.sources])
        if not isinstance(self, RlRewardConfig):
            for number, source in enumerate(self.sources):
                yield from unread(source, ("held_out_only",), "`rlhf ppo`, `grpo` or `raft`", f"sources[{number}].")

    @property
    def needs_groups(self) -> bool:
        """Whether a source may compare the responses to a prompt."""
        return any(source.kind.compares for source in self.sources)

    @property
    def normalizes_models(self) -> bool:
        """Whether each reward model's scores are normalized by the statistics stored with it."""
        return self.normalize and not self.has_running_moments

    @property
    def has_running_moments(self) -> bool:
        """Whether the total reward is normalized by the statistics of the run's own responses."""
        return False

    def ignored(self) -> Iterator[Problem]:
        """Options that are set, but that these sources do not read."""
        if self.normalizes_models and not any(source.is_model for source in self.sources):
            yield Problem("normalize", "has no effect: it scales only reward models, and there is none")
        if not any(source.kind.is_batched for source in self.sources) and self.batch_size != RewardConfig().batch_size:
            *types, last = (name for name, kind in SOURCE_TYPES.items() if kind.is_batched)
            yield Problem("batch_size", f"no source reads it; it applies to the types {', '.join(types)} and {last}")
        for number, source in enumerate(self.sources):
            if source.sees == "response" and source.template != "auto":
                yield Problem(f"sources[{number}].template", "has no effect with sees: response")

    def not_normalized(self) -> Iterator[Problem]:
        """Yield a warning if reward.normalize scales some sources, but not others of an unknown scale."""
        advice = "Scale the scores in the source or with its weight, or use reward.moments=running in PPO and GRPO"
        if self.clip is not None:
            advice = f"reward.clip={self.clip:g} then clips raw scores. {advice}"
        # Scores from 0 to 1 are on the scale of a normalized model.
        unbounded = [
            f"reward.sources[{number}] ({source.type})"
            for number, source in enumerate(self.sources)
            if not (source.is_model or source.kind.is_bounded) and source.weight != 0
        ]
        if self.normalizes_models and unbounded and any(source.is_model for source in self.sources):
            yield Problem("reward.normalize", f"scales only reward models, not {' or '.join(unbounded)}. {advice}")


@dataclass
class RlRewardConfig(RewardConfig):
    batch_size: IntOrAuto = opt(
        UnsetInt(16),
        f"{BATCH_HELP}; auto = 16, or fewer to fit the GPU if there is no http source",
        ge=1,
        affects_result=False,
    )
    moments: Literal["auto", "manifest", "initial", "running"] = opt("manifest", MOMENTS_HELP)
    rules: list[RuleConfig] = opt([], "rules that penalize or discard responses, e.g. {pattern: '#', score: -1}")

    def check(self) -> Iterator[Problem]:
        yield from distinct("rules", [rule.name for rule in self.rules])
        if self.sources:  # each stage says what it does without
            yield from super().check()
        if self.moments in OWN_MOMENTS and not self.normalize:
            yield Problem("moments", f"{self.moments} requires reward.normalize=true")

    @property
    def has_running_moments(self) -> bool:
        return self.normalize and self.moments in OWN_MOMENTS

    @property
    def lone_model(self) -> RewardSourceConfig | None:
        """The reward model for whose missing statistics `auto` may take `initial`: its score is the whole reward."""
        weighted = [source for source in self.sources if source.weight]
        is_alone = len(weighted) == 1 and weighted[0].is_model and weighted[0].weight == 1
        return weighted[0] if is_alone and self.normalize and self.moments == "auto" else None

    def ignored(self) -> Iterator[Problem]:
        yield from super().ignored()
        for number, rule in enumerate(self.rules):
            if rule.action == "discard" and rule.score != RuleConfig().score:
                yield Problem(f"rules[{number}].score", "has no effect with action: discard")

    @property
    def discarding(self) -> list[str]:
        """Rules by which a response is drawn again, so that what is kept follows another distribution."""
        return [f"reward.rules[{i}]" for i, rule in enumerate(self.rules) if rule.action == "discard"]


@dataclass
class PpoRewardConfig(RlRewardConfig):
    moments: Literal["auto", "manifest", "initial", "running"] = opt("auto", MOMENTS_HELP, before="manifest")

    @property
    def has_running_moments(self) -> bool:
        if self.moments == "auto":
            return self.normalize and not any(source.is_model and source.weight != 0 for source in self.sources)
        return super().has_running_moments
