"""The description of a stage, which help, resuming, the manifest, the model card, plots and the report read."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import Field, dataclass
from functools import cache, cached_property
from typing import Any, Literal, NamedTuple, get_origin

from rlhf_cli.options.schema.options import FloatOrAuto, IntOrAuto, known_keys, takes_function
from rlhf_cli.options.schema.stages.base import StageConfig, TrainingStageConfig
from rlhf_cli.options.schema.stages.rl import RlConfig


class When(NamedTuple):
    """An entry that applies only to runs in which `option` has `value`; by default, any value but 0, false and null."""

    entry: str
    option: str
    value: object = ...


def applying(entries: Iterable[str | When], settings: Mapping[str, Any]) -> list[str]:
    """Select the entries that apply to a run, given its settings by full key."""
    selected = []
    for entry in entries:
        if isinstance(entry, str):
            selected.append(entry)
        elif settings.get(entry.option) if entry.value is ... else settings.get(entry.option) == entry.value:
            selected.append(entry.entry)
    return selected


CONTINUED = "continued"  # the role of a run whose training another one continues


class ModelInput(NamedTuple):
    """An option that names models which a run reads but does not train.

    Attributes:
        option: Its full key.
        role: The model's role in the manifest and the report.
        keywords: Values of the option that are not paths.
    """

    option: str
    role: str
    keywords: tuple[str, ...] = ()


class Panel(NamedTuple):
    """A chart of one metric. It is omitted if the metric is missing or always 0.

    Attributes:
        title: The heading.
        y_label: The metric's unit.
        training: Names of the metric in training; the first one that was logged is drawn.
        held_out: Its names on held-out data.
        against: The metric on the x axis.
    """

    title: str
    y_label: str
    training: tuple[str, ...] = ()
    held_out: tuple[str, ...] = ()
    against: str = "step"


# RAFT logs these metrics under names of its own.
REWARD = ("train_reward", "objective/scores", "raft/reward_policy")
EVAL_REWARD = ("eval_reward", "raft/reward_eval")
KL = ("objective/kl", "raft/kl")
DISTINCT_2 = ("text/distinct_2", "raft/distinct_2")
LENGTH = ("text/length",)

LEARNING_RATE_PANEL = Panel("Learning rate", "learning rate", ("learning_rate",))
ENTROPY_PANEL = Panel("Policy entropy", "nats per token", ("policy/entropy_avg",))
KL_PANEL = Panel("KL to the reference", "nats per response", KL, ("eval_kl",))
TAX_PANEL = Panel("Alignment tax", "nats per token", held_out=("alignment_tax",))
RL_PANELS = (
    Panel("Reward", "reward", REWARD, EVAL_REWARD),
    Panel("Reward over time", "reward", REWARD, EVAL_REWARD, against="seconds"),
    KL_PANEL,
    Panel("distinct-2", "distinct bigrams / all bigrams", DISTINCT_2, ("eval_distinct_2",)),
    Panel("Length", "tokens", LENGTH, ("eval_length",)),
    Panel("Responses that end with EOS", "fraction", ("text/eos_rate",)),
    Panel("Spaces, commas, periods", "fraction of tokens", ("text/separator_ratio",)),
    Panel("Loss on held-out text", "nats per token", held_out=("eval_loss",)),
    TAX_PANEL,
)

INPUT_OPTIONS = "model.path data.path run_dir"
SUPERVISED_OPTIONS = (
    "data.max_length data.validation_split_percentage optim.lr train.epochs train.global_batch_size"
    " train.micro_batch_size lora.enabled model.gradient_checkpointing"
)
PRETRAINING_OPTIONS = "model.init model.arch. model.tokenizer.train model.tokenizer.vocab_size"
RL_OPTIONS = "generation.max_new_tokens data.validation_split_percentage optim.lr train.micro_batch_size lora.enabled"

# Not cached in the instance: programs copy and pickle configs, which refer to their stage, and a Field allows neither.
_cached_keys: Callable[[type], dict[str, Field[Any]]] = cache(known_keys)


@dataclass(eq=False)
class StageInfo:
    """What shared code knows about a stage, in addition to the facts that its config states.

    Only the first three fields are required. Config groups, examples and recipes are in conf/.

    Attributes:
        name: The command.
        config: The config class.
        summary: One line for help.
        most_used: The options in the short help, separated by spaces. By default the inputs, the stage's own section
            and the usual options of its training loop.
        not_applicable: Options that the config has but rejects, separated by spaces. "model.arch." is a whole section.
        may_change: Prefixes of options that may change on resume, since the stage redoes only what they affect.
        change_note: The message for such a change.
        repeat_note: If a finished run is started again rather than left as it is, the message for that.
        inputs: Models that a run depends on, other than its own, its reward sources and `config.models.reference`.
        algorithm_option: An option whose value is the name of the run's algorithm, unless it has its default.
        method: The method's name in the model card; by default `name` for a stage that trains. Without one, the card
            omits the stage.
        variants: Names that replace `method`.
        card_settings: The stage's own options in the model card; by default its numbers and fixed choices. The card
            is public, so none may hold a path or a secret.
        panels: The charts of a run; by default the loss and the usual charts of its training loop.
        plot_file: Their file in plots/.
        custom_metrics: A pattern, as for file names, of the metrics that a user's function logs. The report draws them.
        accuracy: The metric that the report shows as the run's accuracy.
        skips_training_options: It accepts and ignores the arguments that all training stages have.
    """

    name: str
    config: type[StageConfig]
    summary: str
    most_used: str = ""
    not_applicable: str = ""
    may_change: tuple[str, ...] = ()
    change_note: str = "results that are still valid are reused"
    repeat_note: str | None = None
    inputs: tuple[ModelInput, ...] = ()
    algorithm_option: str | None = None
    method: str = ""
    variants: tuple[When, ...] = ()
    card_settings: tuple[str | When, ...] | None = None
    panels: tuple[Panel, ...] = ()
    plot_file: str = "loss.png"
    custom_metrics: str = ""
    accuracy: str = "eval_accuracy"
    skips_training_options: bool = False

    def __post_init__(self) -> None:
        self.most_used = self.most_used or self._default_most_used()
        if self.trains:
            if self.card_settings is None:
                self.card_settings = self._default_card_settings()
            self.method = self.method or self.name
            self.panels = self.panels or self._default_panels()

    @property
    def key(self) -> str:
        """The name in files and in Python."""
        return self.name.replace("-", "_")

    @property
    def stage(self) -> str:
        """The name in config.yaml and the manifest: `rlhf grpo` is the stage ppo with other defaults."""
        return self.config.stage

    @property
    def alias(self) -> str | None:
        """The second name of the stage's section: `rlhf grpo` takes ppo.* also as grpo.*."""
        return self.name if self.name != self.stage else None

    @property
    def module(self) -> str:
        """The module that the ranks run. It is named and not imported, so that help stays fast."""
        return f"rlhf_cli.stages.{self.stage.replace('-', '_')}"

    @property
    def trains(self) -> bool:
        """Whether a run trains a model. Any other result can be made again from the run's inputs."""
        return issubclass(self.config, TrainingStageConfig)

    @property
    def iterates(self) -> bool:
        """Whether a run counts iterations of generating and training, rather than optimizer steps."""
        return issubclass(self.config, RlConfig)

    @property
    def has_teacher(self) -> bool:
        """Whether a run imitates a teacher, rather than maximizing a reward."""
        return any(model.role == "teacher" for model in self.model_inputs)

    @property
    def branch_option(self) -> str | None:
        """The option that names a finished run to continue in another run directory."""
        return next((model.option for model in self.inputs if model.role == CONTINUED), None)

    @property
    def options(self) -> dict[str, Field[Any]]:
        """All options by full key. The result must not be changed."""
        return _cached_keys(self.config)

    @cached_property
    def model_inputs(self) -> tuple[ModelInput, ...]:
        """The reference or teacher, if an option names it, followed by `inputs`."""
        if not issubclass(self.config, RlConfig):
            return self.inputs
        models = self.config().models
        return (ModelInput(models.reference_key, models.reference_role), *self.inputs)

    def custom_functions(self, settings: Mapping[str, Any]) -> dict[str, str]:
        """The options that name a user's function in a run, with their values.

        A value is FILE.py:FUNCTION; in a stored config it may also be ${oc.env:NAME}.
        """
        keys = [key for key, field in self.options.items() if takes_function(field.type)]
        return {key: settings[key] for key in keys if ":" in str(settings.get(key))}

    def algorithm(self, settings: Mapping[str, Any]) -> str:
        """The built-in algorithm that a run uses or modifies, such as sft, ppo or rloo."""
        option = self.algorithm_option
        if option is None or option in self.custom_functions(settings):
            return self.name
        return self.name if settings.get(option) in (None, self.options[option].default) else str(settings[option])

    def qualified(self, name: str, settings: Mapping[str, Any]) -> str:
        """Add to a run's name which parts the user has replaced: "grpo (custom loss)"."""
        parts = [key.rpartition(".")[2] for key in self.custom_functions(settings)]
        return f"{name} (custom {' and '.join(parts)})" if parts else name

    def _own_options(self) -> dict[str, Any]:
        """The types of the options in the section that has the stage's name, by full key."""
        return {key: field.type for key, field in self.options.items() if key.rpartition(".")[0] == self.key}

    def _default_most_used(self) -> str:
        usual = RL_OPTIONS if self.iterates else SUPERVISED_OPTIONS
        keys = [*INPUT_OPTIONS.split(), "reward.sources", *self._own_options(), *usual.split()]
        return " ".join(key for key in keys if key in self.options)

    def _default_card_settings(self) -> tuple[str, ...]:
        numbers = (bool, int, float, IntOrAuto, FloatOrAuto)
        options = self._own_options()
        return tuple(key for key, hint in options.items() if hint in numbers or get_origin(hint) is Literal)

    def _default_panels(self) -> tuple[Panel, ...]:
        title = f"{self.method}: loss"
        if self.iterates:
            return (*RL_PANELS, Panel(title, "loss", ("loss",)))
        return (Panel(title, "loss", ("loss",), ("eval_loss",)), LEARNING_RATE_PANEL)
