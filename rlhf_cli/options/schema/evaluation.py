"""What `generate`, `evaluate` and `annotate` have beside the sections of other stages; what `chat` may be told."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, Literal

from rlhf_cli.errors import Problem
from rlhf_cli.options.schema.data import TemplateName, template_problems
from rlhf_cli.options.schema.environment import EnvironmentConfig
from rlhf_cli.options.schema.model import FAST_PATHS_HELP
from rlhf_cli.options.schema.options import Options, distinct, opt, section, unread
from rlhf_cli.options.schema.reward import (
    PASSES_ABOVE,
    PASSES_ABOVE_HELP,
    RewardConfig,
    RuleConfig,
    check_headers,
    check_missing_eos,
    check_price,
    wrong_with_url,
)


@dataclass
class ResponsesConfig(Options):
    samples_per_prompt: int = opt(1, "responses per prompt", ge=1)
    seed: int = opt(0, "sampling seed", ge=0)


@dataclass
class AccuracyConfig(Options):
    pass_at_k: list[int] = opt(
        [], "report pass@k for these k; [] = under a verifier, for the number of samples (arXiv 2107.03374)", ge=1
    )
    passes_above: float = opt(PASSES_ABOVE, PASSES_ABOVE_HELP)

    @property
    def threshold(self) -> float | None:
        """`passes_above` if the user has asked for verdicts, which then need no pass/fail source."""
        return self.passes_above if self.pass_at_k or self.passes_above != PASSES_ABOVE else None


@dataclass
class JudgeConfig(Options):
    url: str | None = opt(None, "an OpenAI-compatible endpoint, e.g. http://localhost:8000/v1; null = no judge")
    model: str | None = opt(None, "the model's name on the server")
    prompt: str | None = opt(
        None,
        "the judge's prompt, with {prompt}, {a} and {b}; it must ask for one of [[A]], [[B]] and [[C]] (a tie), or"
        " for that letter alone; null = a general comparison",
    )
    annotations: str | None = opt(
        None, "a run of `rlhf annotate`, or any preference data: report how often the judge agrees with the raters"
    )
    show_reasoning: bool = opt(False, "show the judge a response's reasoning, not only the final answer", before=True)
    images: Literal["read", "ignore"] = opt(
        "read", "read = send the judge the images of a prompt; ignore = send only the text", before="read"
    )
    temperature: float | None = opt(None, "sampling temperature; null = the server's default", ge=0)
    max_tokens: int | None = opt(None, "maximum tokens per verdict, reasoning included; null = no limit", ge=1)
    reasoning_effort: str | None = opt(None, "passed to reasoning models, e.g. low; null = the server's default")
    headers_env: dict[str, str] = opt(
        {}, "request headers and the environment variables that hold them, e.g. {Authorization: JUDGE_AUTH}"
    )
    price: list[float] | None = opt(None, "[input, output] price per million tokens; null = report no cost", ge=0)
    parallel: int = opt(32, "concurrent requests, in total over all ranks", ge=1)
    timeout: float = opt(600.0, "seconds to wait for each response", gt=0)
    retries: int = opt(4, "retries after an invalid reply, or if the server has never been reached", ge=0)

    def check(self) -> Iterator[Problem]:
        if not self.url:
            yield from unread(self, (), "evaluate.judge.url")
            return
        if wrong := wrong_with_url(self.url):
            yield Problem("url", wrong)
        if not self.model:
            yield Problem("model", "is required with evaluate.judge.url: the model's name on the server")
        missing = [name for name in ("{prompt}", "{a}", "{b}") if self.prompt is not None and name not in self.prompt]
        if missing:
            yield Problem("prompt", f"lacks {' and '.join(missing)}; the prompt and both responses are inserted there")
        yield from check_price(self.price)
        yield from check_headers(self.headers_env)


@dataclass
class EvaluationConfig(AccuracyConfig, ResponsesConfig):
    policies: list[str] = opt(
        [], "runs, sweeps, model directories or Hub ids; the first is the baseline", names="model"
    )
    checkpoints: bool = opt(False, "also evaluate the stored checkpoints of each training run after the first policy")
    judge: JudgeConfig = section(JudgeConfig, "an LLM judge that compares each policy with the first")

    def check(self) -> Iterator[Problem]:
        if not self.policies:
            yield Problem("policies", "is required, e.g. evaluate.policies=[runs/sft,runs/ppo]")
        yield from distinct("policies", self.policies, "policy")
        if len(self.policies) == 1 and self.judge.url and not self.judge.annotations:
            yield Problem("judge.url", "compares each policy with the first, but there is only one; add another")
        if len(self.policies) == 1 and self.checkpoints:
            yield Problem("checkpoints", "applies to the policies after the first; put the initial policy first")
        most = self.samples_per_prompt
        if too_many := [k for k in self.pass_at_k if k > most]:
            yield Problem(
                "pass_at_k", f"{max(too_many)} is more than evaluate.samples_per_prompt = {most}; raise that option"
            )


@dataclass
class EvaluationRewardConfig(RewardConfig):
    run: str | None = opt(None, "a PPO, GRPO or RAFT run whose sources, rules and penalties fill in this section")
    rules: list[RuleConfig] = opt([], "rules as in training; a discarded response ranks last")
    moments: Literal["manifest", "running"] = opt(
        "manifest", "statistics for normalize; see `rlhf ppo`; running = those of the first policy's rewards"
    )
    missing_eos: str = opt("none", "treatment of truncated responses; see ppo.missing_eos")
    overlong_tokens: int = opt(0, "length penalty; see ppo.overlong_tokens", ge=0)

    @property
    def has_running_moments(self) -> bool:
        return self.normalize and self.moments == "running"

    def check(self) -> Iterator[Problem]:
        yield from distinct("rules", [rule.name for rule in self.rules])
        yield from check_missing_eos(self.missing_eos)
        if not self.normalize:
            yield from unread(self, ("moments",), "reward.normalize=true")
        for number, source in enumerate(self.sources):
            if source.mode == "rank":
                yield Problem(
                    f"sources[{number}].mode",
                    "rank compares a policy's responses with each other, so every policy would score 0.5; use score, or"
                    " compare policies with evaluate.judge",
                )
        if self.sources:
            yield from super().check()
        elif not self.run:
            yield from unread(self, ("normalize", "clip", "batch_size"), "reward.sources")


@dataclass
class AnnotationConfig(Options):
    mode: Literal["rate", "compare", "rank"] = opt(
        "compare",
        "rate = grade one response on scales; compare = pick the better of two; rank = order the responses to a prompt",
    )
    scales: dict[str, int] = opt(
        {},
        "mode=rate: scales and their maximums, e.g. {positive: 5, makes sense: 5}; 1 is the lowest and higher is"
        " better; {} = quality from 1 to 5",
        ge=2,
        le=9,
    )
    num_ranked: int = opt(9, "mode=rank: maximum responses per ranking; more are split", ge=2, le=9)
    flags: list[str] = opt([], "flags that a rater can set on an item, e.g. [harmful, unclear question]")
    raters: list[str] = opt(["me"], "rater names; each gets a personal URL")
    share: float = opt(
        0.2, "with several raters: the fraction of items that all judge; the rest is divided", ge=0, le=1
    )
    repeats: float = opt(0.05, "fraction of items shown to a rater again later, to measure consistency", ge=0, le=0.5)
    seed: int = opt(0, "seed for the order of items and their assignment to raters", ge=0)
    host: str = opt(
        "127.0.0.1",
        "address to listen on; the default is this machine only; 0.0.0.0 = any device on its networks that has a"
        " rater's URL, without encryption",
        affects_result=False,
    )
    port: int = opt(8765, "port of the page; 0 = any free port", ge=0, le=65535, affects_result=False)

    def check(self) -> Iterator[Problem]:
        if not self.raters or not all(name.strip() for name in self.raters):
            yield Problem("raters", f"got {self.raters}; allowed: at least one name, e.g. annotate.raters=[ann,bob]")
        yield from distinct("raters", self.raters)
        if self.mode != "rate":
            yield from unread(self, ("scales",), "annotate.mode=rate")
        if self.mode != "rank":
            yield from unread(self, ("num_ranked",), "annotate.mode=rank")
        if len(self.raters) == 1:
            yield from unread(self, ("share",), "several annotate.raters")


@dataclass
class ChatConfig(Options):
    """How policies answer in a talk, and what stands beside their answers. It is no stage: nothing is written."""

    temperature: float = opt(0.7, "sampling temperature; 0 = greedy decoding", ge=0)
    top_p: float = opt(1.0, "nucleus sampling: keep the most likely tokens up to this total probability", gt=0, le=1)
    top_k: int = opt(0, "keep the k most likely tokens; 0 = all", ge=0)
    max_new_tokens: int = opt(512, "maximum tokens per response", ge=1)
    seed: int = opt(0, "sampling seed; the same input and seed give the same response", ge=0)
    system: str | None = opt(None, "system prompt, as set by /system")
    image: list[str] = opt([], "image files to attach to the first message, as by /image")
    processor_kwargs: dict[str, Any] = opt(
        {}, "settings of the policies' image processors, e.g. {do_image_splitting: false}"
    )
    reward: str | None = opt(
        None, "a reward model whose score is shown below each response: run directory, model directory or Hub id"
    )
    label: str | None = opt(None, "reward: the classifier's label to show, by name or index")
    template: TemplateName = opt(
        "auto", "chat template: a built-in name, tokenizer, or a .jinja file; auto = as the policy was trained"
    )
    chat_template_kwargs: dict[str, Any] = opt(
        {}, "variables for the chat template, e.g. {enable_thinking: false}; added to those of the policy's run"
    )
    add_special_tokens: bool | None = opt(
        None, "add the BOS token that the chat template omits; null = as the policy was trained"
    )
    dtype: Literal["auto", "bf16", "fp32", "fp16"] = opt(
        "auto", "precision of the policies; auto = bf16 on a GPU (fp16 if unsupported), fp32 on CPU"
    )
    environment: EnvironmentConfig = section(EnvironmentConfig, "tools; each user message starts an episode")
    quantization: Literal["none", "nf4"] = opt("none", "nf4: policies with 4-bit weights, on a GPU only")
    trust_remote_code: bool = opt(False, "run Python code that ships with a model; only for sources you trust")
    fast_paths: bool = opt(True, FAST_PATHS_HELP)

    def check(self) -> Iterator[Problem]:
        yield from template_problems(self.template)
        if self.environment.agent:
            yield Problem("environment.agent", "an agent takes rows, not a chat; use `rlhf generate`")
        if self.image and self.environment.is_enabled:
            yield Problem("image", "images are not supported with tools or an environment; remove one of the two")
        if self.reward is None:
            yield from unread(self, ("label",), "reward=RUN")
