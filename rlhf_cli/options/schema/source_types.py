"""The types of reward sources, each with all that the rest of the package may ask about it."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from rlhf_cli.options.schema.options import InputKind

# A function shows no progress within a call, so a larger call gets more time in proportion.
RESPONSES_PER_TIMEOUT = 256


class SourceType(NamedTuple):
    """A type of reward source.

    Attributes:
        summary: Its part of the help of the option `type`.
        constructor: MODULE:NAME in `rlhf_cli.reward`; see reward/source.py. Only the ranks import it.
        options: Those that it reads, separated by spaces. An option that no type lists applies to all.
        required: The options that must be set, each with a description for the error.
        defaults: Those that differ from the defaults in RewardSourceConfig.
        grading: Raise it when the type scores the same response differently. Stored scores are then not reused.
        path_kind: What the option `path` names.
        is_model: Each rank loads its weights.
        is_learned: Its score is a model's opinion, whose errors a policy can exploit. A missing one is unknown, not 0.
        is_local: It sends no requests, so a dry run may try it.
        is_verifier: It checks whether a task is solved.
        is_bounded: Its scores are from 0 to 1.
        is_batched: It reads reward.batch_size.
        is_slow: Scoring gains more from running during generation than the next generation would.
        compares: It may compare the responses to a prompt, so it needs whole groups.
        is_central: Only rank 0 calls it, with whole groups. Its `score` takes `is_part`, if more of a batch follows.
        is_metered: Each score takes a request that may cost money, so no rule enlarges its batches.
        stores_scores: It keeps each score itself, and asks again for the missing ones.
        may_fail: A score may be missing for every response to a row that it applies to, because of those responses.
        has_workers: It scores in other processes of the node, which can run during generation.
        may_use_gpu: vLLM has to release its memory for it.
    """

    summary: str
    constructor: str
    options: str = ""
    required: Mapping[str, str] = {}
    defaults: Mapping[str, Any] = {}
    grading: int = 1
    path_kind: InputKind = "file"
    is_model: bool = False
    is_learned: bool = False
    is_local: bool = True
    is_verifier: bool = False
    is_bounded: bool = False
    is_batched: bool = False
    is_slow: bool = False
    compares: bool = False
    is_central: bool = False
    is_metered: bool = False
    stores_scores: bool = False
    may_fail: bool = False
    has_workers: bool = False
    may_use_gpu: bool = False

    @property
    def is_grader(self) -> bool:
        """Whether this package's own code grades a response."""
        return self.is_local and self.is_bounded

    @property
    def has_full_marks(self) -> bool:
        """Whether a score of 1, and no other, means that the task is solved."""
        return self.is_verifier and self.is_bounded

    def reads(self, option: str) -> bool:
        """Whether it lists the option."""
        return option in self.options.split()


_MODEL = SourceType(
    "a reward model",
    "model.source:open_model",
    "path revision label measure sees template append_eos max_length dtype trust_remote_code images processor_kwargs"
    " show_reasoning strict_template",
    required={"path": "a run directory, model directory or Hub id"},
    defaults={"show_reasoning": True},
    path_kind="model",
    is_model=True,
    is_learned=True,
    is_batched=True,
    may_use_gpu=True,
)
_SERVER_OPTIONS = "url headers_env timeout retries dry_run_request images"
SOURCE_TYPES = {
    "model": _MODEL,
    "classifier": _MODEL._replace(
        summary="one label of a classifier",
        required={**_MODEL.required, "label": "the label to reward, by name or index"},
    ),
    "function": SourceType(
        "a Python function",
        "function.source:FunctionSource",
        "path function kwargs convention messages include_prompt responses_per_call reference tokenizer timeout",
        required={"function": "a name in the file at path, or a dotted name"},
        defaults={"timeout": 1800.0},
        path_kind="code",
        compares=True,
        may_use_gpu=True,
    ),
    "rouge": SourceType("overlap with a reference", "rouge:RougeSource", "reference rouge", is_bounded=True),
    "http": SourceType(
        "a scoring server",
        "http:HttpSource",
        f"{_SERVER_OPTIONS} tokenizer",
        required={"url": "a scoring server, e.g. http://localhost:8000/score"},
        is_local=False,
        is_batched=True,
        is_slow=True,
        compares=True,
    ),
    "math": SourceType(
        "1 for the reference answer",
        "math.source:MathSource",
        "reference time_limit",
        grading=3,
        is_verifier=True,
        is_bounded=True,
        has_workers=True,
    ),
    "code": SourceType(
        "1 for passing the row's tests",
        "code.source:CodeSource",
        "sandbox partial_credit time_limit memory_limit workers",
        is_verifier=True,
        is_bounded=True,
        is_slow=True,
        has_workers=True,
    ),
    "judge": SourceType(
        "an LLM behind an OpenAI-compatible endpoint",
        "judge.source:JudgeSource",
        f"{_SERVER_OPTIONS} model rubric rubric_column use_reference reference show_reasoning mode opponents prompt"
        " temperature max_tokens reasoning_effort parallel price",
        required={
            "url": "an OpenAI-compatible endpoint, e.g. http://localhost:8000/v1",
            "model": "the model's name on the server",
        },
        defaults={"timeout": 600.0},  # a reasoning model may take minutes for a verdict
        grading=3,
        is_learned=True,
        is_local=False,
        is_bounded=True,
        is_slow=True,
        compares=True,
        is_central=True,
        is_metered=True,
        stores_scores=True,
        may_fail=True,
    ),
    "environment": SourceType(
        "get_reward() of environment.factory, which is added with weight 1 unless it is listed, or the number that"
        " environment.agent returns",
        "environment:EnvironmentSource",
        is_verifier=True,
    ),
}

GRADING = {name: kind.grading for name, kind in SOURCE_TYPES.items()}


def regraded_types(stored: Mapping[str, int], types: Iterable[str]) -> list[str]:
    """Return those of these types that score differently than with a stored copy of GRADING."""
    return sorted({name for name in types if stored.get(name) != GRADING[name]})


def type_of(source: Mapping[str, Any]) -> SourceType:
    """The type of a source that is given as plain values. An unknown one, as in an edited file, has no traits."""
    return SOURCE_TYPES.get(str(source.get("type", "model")), SourceType("", ""))


def readers_of(option: str) -> list[str]:
    """The types that list an option; none for one that applies to all."""
    return [name for name, kind in SOURCE_TYPES.items() if kind.reads(option)]
