"""Rewards from a user's Python function, called in the convention that it was written for."""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from hashlib import blake2b, sha256
from pathlib import Path
from typing import Any

import torch

from rlhf_cli.common.presence import is_file
from rlhf_cli.common.user_code import LoadedFunction, code_of, describe_error, import_name
from rlhf_cli.common.user_code.containment import own_directory
from rlhf_cli.common.user_code.pinned import read_source
from rlhf_cli.data.parse.fields import ALIASES
from rlhf_cli.data.prepare.prompts import REFERENCE, Reply
from rlhf_cli.distributed.process import StopRequested
from rlhf_cli.distributed.ranks import out_of_memory
from rlhf_cli.errors import ConfigError, DataError, Problem, RunFailed
from rlhf_cli.options.schema import RewardConfig, RewardSourceConfig
from rlhf_cli.options.schema.reward import source_names
from rlhf_cli.reward.columns import (
    REFERENCE_COLUMNS,
    VERL_REFERENCE,
    all_columns,
    as_text,
    column_of,
    columns_of,
    extra_columns,
    find_reference,
    reference_columns,
)
from rlhf_cli.reward.environment import episode_arguments
from rlhf_cli.reward.function import arguments, conventions, easyr1
from rlhf_cli.reward.function.calls import Overdue, call_in_time
from rlhf_cli.reward.function.conventions import TRL_EXTRAS, VERL_ARGUMENTS, VERL_BATCH_ARGUMENTS, Convention
from rlhf_cli.reward.function.form import Form, record_form, recorded_forms
from rlhf_cli.reward.function.images import ImageArguments
from rlhf_cli.reward.source import (
    NEUTRAL_RESPONSE,
    Progress,
    RunContext,
    ScoredText,
    Stats,
    check_rewards,
    group_indices,
    pack_groups,
)

LOGS = "reward_logs"  # the folder of a run directory for TRL's log_extra
WRONG_TYPE = (TypeError, AttributeError)
OPENRLHF_LABELS = ("label", "labels")

log = logging.getLogger(__name__)


class FunctionRaised(RunFailed):
    """The user's function raised the exception in `__cause__`."""


def check_functions(config: RewardConfig) -> None:
    """Raise ConfigError for a function that cannot be imported or called. Call it before any weights are loaded.

    Factories are not called, since each call may load a model.
    """
    for number, (name, source) in enumerate(zip(source_names(config.sources), config.sources, strict=True)):
        key = f"reward.sources[{number}]"
        if source.type == "function" and not _is_factory(_import_function(source, key), source):
            FunctionSource(source, name, key, RunContext())


def _import_function(config: RewardSourceConfig, key: str) -> Any:
    if isinstance(config.function, LoadedFunction):
        return config.function.function
    with own_directory(_module_of(config), is_import=True):
        return import_name(config.path, str(config.function), key, "function")


def _module_of(config: RewardSourceConfig) -> str:
    return config.path or str(config.function).rpartition(".")[0]


def _is_factory(function: Callable[..., Any], config: RewardSourceConfig) -> bool:
    parameters = conventions.read_parameters(function)
    is_easyr1 = config.convention == "easyr1" or easyr1.fits(function, config.kwargs)
    if is_easyr1 and any(name not in config.kwargs for name in parameters.required[:1]):
        return False
    return conventions.is_factory(parameters, config.kwargs)


class FunctionSource:
    """A reward function with its calling convention."""

    def __init__(self, config: RewardSourceConfig, name: str, key: str, context: RunContext):
        """Import the function. Raises ConfigError if that fails, or if its parameters fit no convention.

        Args:
            key: The source's place in the config, for messages.
        """
        self.config = config
        self.name = name
        self.key = key
        self.context = context
        self.stats = Stats()
        self.columns_seen: set[str] = set()
        self.function = _import_function(config, key)
        self.module = _module_of(config)
        kwargs = config.kwargs
        if _is_factory(self.function, config):
            with own_directory(self.module):
                self.function = conventions.call_factory(self.function, kwargs, key)
            kwargs = {}
        self.code = code_of(self.function)
        self.parameters = conventions.read_parameters(self.function)
        function_name = str(config.function).rpartition(".")[2]
        self.convention: Convention = self._choose_convention(function_name)
        self._check_options_of_convention()
        self.is_sequential = self.convention == "easyr1" and easyr1.form_of(self.function) == "sequential"
        self.function, self.parameters = conventions.bind_kwargs(self.function, self.convention, kwargs, key)
        conventions.check_call(self.function, self.parameters, self.convention, key)
        self.messages: bool | None = False if self._defaults_to_strings() else config.messages
        self.is_settled = config.messages is not None or not (self.convention == "trl" or self._fits_ours_and_trl)
        self.tokenizer = arguments.source_tokenizer(config, key)
        self.needs = [self._names_for(column) for column in self._required_columns()]
        self._needs_reference = conventions.needs_reference(self.code, self.parameters, self.convention)
        if self._needs_reference:
            own = OPENRLHF_LABELS if self.convention == "openrlhf" and config.reference == REFERENCE else ()
            self.needs.append((*reference_columns(config.reference), *own))
        self.label = function_name
        if self.code:
            self.label += f", {self.code.co_filename}:{self.code.co_firstlineno}"
        self.description = f"{self.label}, {self.convention} convention"
        self._log_ignored_options()

    def describe_form(self, texts: Sequence[ScoredText], has_tools: bool) -> str:
        """Say whether the function gets strings or message lists for these rows, and how to change that."""
        if self.convention != "trl" and not self._fits_ours_and_trl:
            return "strings"
        if self._passes_messages(texts) or (has_tools and self.config.messages is None):
            return "message lists (for strings set messages: false)"
        return "strings (for message lists set messages: true)"

    def _choose_convention(self, function_name: str) -> Convention:
        """Return the configured convention, or else detect it. Setting `messages` decides between ours and TRL's."""
        if self.config.convention != "auto":
            return self.config.convention
        if self.config.messages is not None and self._fits_ours_and_trl:
            return "trl"
        if easyr1.fits(self.function, self.config.kwargs):
            return "easyr1"
        return conventions.detect_convention(self.parameters, function_name, self.key)

    def _check_options_of_convention(self) -> None:
        """Raise ConfigError if an option of another convention is set."""
        if self.config.messages is not None and self.convention != "trl":
            problem = f"applies to the trl convention only, not to {self.convention}"
            raise ConfigError(Problem(f"{self.key}.messages", problem))
        if self.config.include_prompt and self.convention != "verl":
            problem = f"applies to the verl convention only, not to {self.convention}"
            raise ConfigError(Problem(f"{self.key}.include_prompt", problem))

    def _defaults_to_strings(self) -> bool:
        """Return whether this is a plain `f(prompts, completions)`, which has always received strings."""
        requires_trl_argument = any(name in TRL_EXTRAS for name in self.parameters.required)
        return self.config.messages is None and self._fits_ours_and_trl and not requires_trl_argument

    def _log_ignored_options(self) -> None:
        if self.config.reference != REFERENCE and self.convention in ("rlhf", "trl") and not self._named_references():
            log.info("%s.reference: has no effect, since %s takes no reference", self.key, self.label)
        reads_tokenizer = self.convention in ("trl", "openrlhf", "easyr1") or self._fits_ours_and_trl
        if self.tokenizer is not None and not (reads_tokenizer or self.config.include_prompt):
            log.info("%s.tokenizer: has no effect in the %s convention", self.key, self.convention)
        if self.config.responses_per_call is not None and self.calls([]) is None:
            log.info("%s.responses_per_call: has no effect, since %s takes one response", self.key, self.label)

    @property
    def _fits_ours_and_trl(self) -> bool:
        return self.config.convention == "auto" and self.parameters.positional[:2] == ["prompts", "completions"]

    @property
    def _who(self) -> str:
        return f"reward source {self.name!r} ({self.label})"

    def calls(self, texts: Sequence[ScoredText]) -> list[slice] | None:
        """The texts that the function gets together; None if it takes one response at a time.

        Whole groups are not enough: functions also compare across a call, as with its shortest and longest response.
        """
        is_verl_single = self.convention == "verl" and "solution_strs" not in self.parameters.by_name
        if is_verl_single or self.is_sequential or self.convention == "openrlhf":
            return None
        size = self.config.responses_per_call
        return [slice(0, len(texts))] if size is None else pack_groups(map(len, group_indices(texts)), size)

    def score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        """Raises RunFailed if the function raises or returns an invalid result, DataError for a missing column."""
        if not texts:
            return []
        return [reward for call in self.calls(texts) or [slice(None)] for reward in self._score(texts[call], progress)]

    def _score(self, texts: Sequence[ScoredText], progress: Progress) -> list[float]:
        values = self._call_convention(texts) if self.is_settled else self._first_call(texts)
        if callable(values):
            raise RunFailed(f"{self._who} returned a function; to use it as a factory, set one of {self.key}.kwargs")
        rewards = check_rewards(values, texts, self._who, nan_is_none=self.convention == "trl")
        progress(len(texts))
        return rewards

    def _call_convention(self, texts: Sequence[ScoredText]) -> Any:
        match self.convention:
            case "rlhf":
                return self._call_ours(texts)
            case "trl":
                return self._call_trl(texts)
            case "verl":
                return self._call_verl(texts)
            case "openrlhf":
                return self._call_openrlhf(texts)
            case "easyr1":
                return self._call_easyr1(texts)

    # --- strings or message lists

    def _first_call(self, texts: Sequence[ScoredText]) -> Any:
        """Call the function and settle its form, for the whole run. Only this call may try another form."""
        run_dir = self.context.run_dir
        recorded = set() if run_dir is None else recorded_forms(run_dir, self._form_key)
        if len(recorded) == 1:
            ((self.convention, self.messages),) = recorded
            self.is_settled = True
            return self._call_convention(texts)
        if self._fits_ours_and_trl and any(text.episode is not None for text in texts):
            self.convention = "trl"  # no function from before tools existed can have expected strings here
        values = self._call_adapting(texts)
        if run_dir is not None:
            record_form(run_dir, self._form_key, self.context.rank, Form(self.convention, self.messages))
            if len(recorded_forms(run_dir, self._form_key)) > 1:
                raise RunFailed(
                    f"{self._who} needs TRL's arguments or message lists for some rows only, so ranks called it in"
                    f" different ways; set {self.key}.messages to true or false, in a new run_dir"
                )
        self.is_settled = True
        return values

    @property
    def _form_key(self) -> str:
        """An edited function may want another form."""
        file = Path(self.code.co_filename) if self.code else None
        code = sha256(read_source(file)).hexdigest() if file is not None and is_file(file) else ""
        return blake2b(json.dumps([self.name, self.config.function, code]).encode(), digest_size=8).hexdigest()

    def _call_adapting(self, texts: Sequence[ScoredText]) -> Any:
        """Call the function, and again with TRL's arguments or with message lists if it failed for lack of them."""
        before = Form(self.convention, self.messages)
        while True:
            try:
                values = self._call_convention(texts)
                break
            except FunctionRaised as error:
                if not self._passes_messages(texts) and self._needs_messages(texts):
                    self.messages = True
                elif self.convention == "trl" or not conventions.expected_trl_argument(
                    error.__cause__, all_columns(texts[0])
                ):
                    self.convention, self.messages = before
                    raise
                self.convention = "trl"
                self.stats = Stats()  # without what the failed calls have logged
        if (self.convention, self.messages) != before:
            form = "message lists" if self.messages else "strings"
            log.info("%s needs the trl convention with %s, and is called so from now on", self._who, form)
        return values

    def _needs_messages(self, texts: Sequence[ScoredText]) -> bool:
        """Whether the function cannot take strings but can take message lists, whatever the responses are."""
        neutral = [replace(text, response=NEUTRAL_RESPONSE, message=None) for text in texts]
        before = Form(self.convention, self.messages)
        errors: list[BaseException | None] = []
        for form in (before, Form("trl", True)):
            self.convention, self.messages = form
            try:
                self._call_convention(neutral)
                errors.append(None)
            except FunctionRaised as error:
                errors.append(error.__cause__)
        self.convention, self.messages = before
        with_strings, with_messages = errors
        # Another error shows that it got past the form, and only rejects the content.
        return isinstance(with_strings, WRONG_TYPE) and not isinstance(with_messages, WRONG_TYPE)

    def _run(self, calls: Sequence[Callable[[], Any]], num_responses: int = 1) -> list[Any]:
        """Make calls that have `num_responses` each."""
        try:
            with own_directory(self.module):
                return call_in_time(calls, num_responses, self.config.timeout, self._who, self.key)
        except Overdue, StopRequested:
            raise
        except (Exception, SystemExit) as error:  # sys.exit() would end the rank as if all were well
            if cause := out_of_memory(error):
                raise RunFailed(f"{self._who} raised {describe_error(cause, self.code)}") from cause
            advice = f"It was called in the {self.convention} convention; to change that, set {self.key}.convention"
            if self.convention == "trl":
                advice += " or .messages"
            raise FunctionRaised(f"{self._who} raised {describe_error(error, self.code)}. {advice}") from error

    # --- the conventions

    def _call_ours(self, texts: Sequence[ScoredText]) -> Any:
        """f(prompts, responses, **columns), with lists of strings by position."""
        first, second = [*self.parameters.positional, "", ""][:2]
        is_column = first in texts[0].columns and not any(first in ALIASES[field] for field in ("prompt", "input"))
        if is_column and first != "prompts" and second == "completions" and self.config.convention == "auto":
            raise DataError(
                f"{self._who} may take the column {first!r} or the prompts as its first argument;"
                f" set {self.key}.convention to trl for the column, or to rlhf for the prompts"
            )
        parameters = self.parameters.without_first(2)
        columns = columns_of(texts) | episode_arguments(texts)
        if self._has_images(texts):
            columns |= ImageArguments(texts).columns(parameters)
        rows = [extra_columns(text) for text in texts]
        replies = [row[REFERENCE] if isinstance(row.get(REFERENCE), Reply) else None for row in rows]
        if any(reply is not None for reply in replies):  # a prompt row's response goes by any of its usual names
            for name in set(parameters.by_name) & set(ALIASES["response"]):
                columns[name] = [row.get(name, reply) for row, reply in zip(rows, replies, strict=True)]
        for name in {"prompts", "responses", first, second} - set(parameters.by_name):
            columns.pop(name, None)
        columns |= self._missing_columns(texts, columns)
        prompts = [text.plain_prompt for text in texts]
        responses = [text.response for text in texts]
        (result,) = self._run([partial(self.function, prompts, responses, **parameters.accepted(columns))], len(texts))
        return self._unpack(result, "rewards") if isinstance(result, Mapping) else result

    def _call_trl(self, texts: Sequence[ScoredText]) -> Any:
        """f(prompts=, completions=, completion_ids=, trainer_state=, log_extra=, log_metric=, **columns)."""
        rows = [all_columns(text) for text in texts]
        names = dict.fromkeys(name for row in rows for name in row if name != "prompt")
        passed: dict[str, Any] = {name: [row.get(name) for row in rows] for name in names}
        passed = episode_arguments(texts) | passed
        images = ImageArguments(texts) if self._has_images(texts) else None
        if images is not None:
            passed |= images.columns(self.parameters)
        passed |= self._missing_columns(texts, passed)
        if self._passes_messages(texts):
            passed["prompts"] = [arguments.prompt_messages(text) for text in texts]
            if images is not None and self.parameters.takes("prompts"):
                passed["prompts"] = images.prompts()
            passed["completions"] = [arguments.completion_messages(text) for text in texts]
        else:
            passed["prompts"] = [arguments.prompt_string(text) for text in texts]
            passed["completions"] = [text.response for text in texts]
        ids = [arguments.completion_ids(text, self.tokenizer) for text in texts]
        if None not in ids:
            passed["completion_ids"] = ids
        elif "completion_ids" in self.parameters.by_name:
            raise DataError(
                f"{self._who} takes completion_ids, and {texts[ids.index(None)].source or 'the response'} has no such"
                f" column; set {self.key}.tokenizer to the policy's run directory, model directory or Hub id"
            )
        extra: dict[str, list[Any]] = {}
        passed["trainer_state"] = self.context.trainer_state()
        passed["log_extra"] = extra.__setitem__
        passed["log_metric"] = self._observe
        (result,) = self._run([partial(self.function, **self.parameters.accepted(passed))], len(texts))
        self._write_extra(texts, extra)
        return result

    def _passes_messages(self, texts: Sequence[ScoredText]) -> bool:
        if self.config.messages is None and any(text.uses_tools for text in texts):
            return True
        if self.messages is not None:
            return self.messages
        return self.context.has_images or any(map(arguments.is_conversational, texts))

    def _has_images(self, texts: Sequence[ScoredText]) -> bool:
        """Without any in the data, `images` and `image` are ordinary columns."""
        return self.context.has_images or any(text.images for text in texts)

    def _named_images(self, texts: Sequence[ScoredText]) -> dict[str, list[Any]]:
        """Only TRL passes images, so other tools' functions get them only through a parameter of that name."""
        if not self._has_images(texts):
            return {}
        return ImageArguments(texts).columns(self.parameters._replace(takes_kwargs=False))

    def _call_verl(self, texts: Sequence[ScoredText]) -> Any:
        """f(data_source=, solution_str=, ground_truth=, extra_info=) per response, or their plurals per batch."""
        rows = [arguments.verl_arguments(text, self.config, self.tokenizer) for text in texts]
        self._check_references(texts, [row[2] for row in rows])
        images = self._named_images(texts)
        images_by_text = [{name: values[i] for name, values in images.items()} for i in range(len(texts))]
        if "solution_strs" in self.parameters.by_name:
            batch = dict(zip(VERL_BATCH_ARGUMENTS, map(list, zip(*rows, strict=True)), strict=True))
            (results,) = self._run([partial(self.function, **self.parameters.accepted(batch), **images)], len(texts))
            if not isinstance(results, list | tuple):
                return results
        elif "solution_str" in self.parameters.by_name or len(self.parameters.positional) < 2:
            calls = [self.parameters.accepted(dict(zip(VERL_ARGUMENTS, row, strict=True))) for row in rows]
            results = self._run(
                [partial(self.function, **call, **own) for call, own in zip(calls, images_by_text, strict=True)]
            )
        else:  # verl's functions for one dataset: the response under any name, then the ground truth
            results = self._run(
                [
                    partial(self.function, response, truth, **own)
                    for (_, response, truth, _), own in zip(rows, images_by_text, strict=True)
                ]
            )
        return [self._unpack(result, "score") if isinstance(result, Mapping) else result for result in results]

    def _call_openrlhf(self, texts: Sequence[ScoredText]) -> Any:
        """f([query], [prompt], [label]) for each response, returning {"rewards": ..., "extra_logs": {...}}."""
        labels = [arguments.ground_truth(text, OPENRLHF_LABELS, self.config.reference) for text in texts]
        calls = []
        images = self._named_images(texts)
        for index, (text, label) in enumerate(zip(texts, labels, strict=True)):
            own = {name: [values[index]] for name, values in images.items()}
            prompt, query = arguments.rendered_prompt_and_query(text, self.tokenizer)
            calls.append(partial(self.function, [query], [prompt], ["" if label is None else label], **own))
        self._check_references(texts, labels)
        rewards = []
        for result in self._run(calls):
            reward = self._unpack(result, "rewards") if isinstance(result, Mapping) else result
            reward = reward.tolist() if hasattr(reward, "tolist") else reward
            rewards.append(reward[0] if isinstance(reward, list | tuple) and len(reward) == 1 else reward)
        return rewards

    def _call_easyr1(self, texts: Sequence[ScoredText]) -> Any:
        """f([{"response":, "response_length":, "ground_truth":}, ...]) or one dict per call, returning {"overall":}."""
        items = [easyr1.reward_input(text, self.config.reference, self.tokenizer) for text in texts]
        self._check_references(texts, [item["ground_truth"] for item in items])
        images = self._named_images(texts)
        if self.is_sequential:
            own = [{name: values[i] for name, values in images.items()} for i in range(len(texts))]
            results = self._run([partial(self.function, item, **own[i]) for i, item in enumerate(items)])
        else:
            (results,) = self._run([partial(self.function, items, **images)], len(texts))
            if not isinstance(results, list | tuple):
                return results
        return [self._unpack(result, "overall") if isinstance(result, Mapping) else result for result in results]

    # --- columns

    def takes_column(self, name: str) -> bool:
        """verl's, OpenRLHF's and EasyR1's functions get only a few columns, and a reference as text from any file."""
        if name == self.config.reference != REFERENCE:
            return True
        if self.convention == "easyr1":
            return False
        if self.convention == "verl":
            return name in ("data_source", "extra_info", VERL_REFERENCE)
        return name in OPENRLHF_LABELS if self.convention == "openrlhf" else self.parameters.takes(name)

    def _required_columns(self) -> list[str]:
        match self.convention:
            case "rlhf":
                return self.parameters.without_first(2).required
            case "trl":
                return [
                    name for name in self.parameters.required if name not in ("prompts", "completions", *TRL_EXTRAS)
                ]
        return []

    def _named_references(self) -> list[str]:
        """The parameters, also optional ones, that get the column which the option `reference` names."""
        if self.config.reference == REFERENCE:
            return []
        parameters = self.parameters.without_first(2 if self.convention == "rlhf" else 0)
        names = [name for name in REFERENCE_COLUMNS if name in parameters.by_name and name not in parameters.options]
        return list(filter(parameters.takes, names or [REFERENCE]))

    def _names_for(self, column: str) -> tuple[str, ...]:
        """The columns that can fill a required parameter. One named like a reference takes any usual reference."""
        if column in REFERENCE_COLUMNS and (self.convention == "trl" or column != "answer"):
            return tuple(dict.fromkeys((column, *reference_columns(self.config.reference))))
        return (column,)

    def _missing_columns(self, texts: Sequence[ScoredText], known: Mapping[str, Any]) -> dict[str, list[Any]]:
        """Values for the required parameters that `known` lacks. Raises DataError if the data has none for one."""
        columns = {}
        for name in dict.fromkeys([*self._required_columns(), *self._named_references()]):
            is_redirected = name in REFERENCE_COLUMNS and self.config.reference != REFERENCE
            if name in known and not is_redirected:
                self.columns_seen.add(name)
                continue
            values = [None if is_redirected else column_of(text, name) for text in texts]
            if all(value is None for value in values) and (is_redirected or len(self._names_for(name)) > 1):
                references = [find_reference(text, self.config.reference) for text in texts]
                values = [reference and as_text(reference[1]) for reference in references]
            # In mixed data one batch may lack a column. Prompts were checked as a whole by `Rewards.check_columns`.
            is_in_data = name in self.columns_seen or texts[0].response_ids is not None
            if all(value is None for value in values) and not is_in_data:
                raise DataError(
                    f"{self._who} needs the column {name!r}, which the data does not have; its extra columns are"
                    f" {', '.join(columns_of(texts)) or '(none)'}. Map one with data.columns, or give the"
                    " parameter a default"
                )
            self.columns_seen.add(name)
            columns[name] = values
        return columns

    def _check_references(self, texts: Sequence[ScoredText], references: Sequence[Any]) -> None:
        """Raise DataError if the function reads a reference, and no row so far has had one."""
        if any(reference is not None for reference in references):
            self.columns_seen.add(REFERENCE)
        elif self._needs_reference and REFERENCE not in self.columns_seen and texts[0].response_ids is None:
            columns = ", ".join(reference_columns(self.config.reference))
            raise DataError(
                f"{self._who} reads a reference answer, but {texts[0].source or 'the row'} has none of the columns"
                f" {columns}. Set {self.key}.reference, or give the parameter a default"
            )

    # --- what a function reports besides rewards

    def _unpack(self, result: Mapping[str, Any], key: str) -> Any:
        """The reward in a returned dict. Its other numbers become metrics."""
        if key not in result:
            raise RunFailed(f"{self._who} returned a dict without the key {key!r}: {result!r:.80}")
        for name, value in {**result, **(result.get("extra_logs") or {})}.items():
            if name != key:
                self._observe(name, value)
        return result[key]

    def _observe(self, name: str, value: Any) -> None:
        try:
            values = torch.as_tensor(value, dtype=torch.float64)
        except TypeError, ValueError, RuntimeError:  # verl's functions also return strings, such as the prediction
            return
        total = values.sum().item()
        if values.numel() and math.isfinite(total):
            self.stats.observe(str(name), total, values.numel())

    def _write_extra(self, texts: Sequence[ScoredText], extra: Mapping[str, Sequence[Any]]) -> None:
        """Append the columns given to `log_extra` to a file of this rank."""
        if not extra or self.context.run_dir is None:
            return
        path = self.context.run_dir / LOGS / f"rank_{self.context.rank}.jsonl"
        path.parent.mkdir(exist_ok=True)
        step = self.context.trainer_state().global_step
        with path.open("a", encoding="utf-8") as file:
            for index, text in enumerate(texts):
                line = {"reward": self.name, "iteration": step, "source": text.source, "response": text.response}
                line |= {name: values[index] for name, values in extra.items() if len(values) == len(texts)}
                file.write(json.dumps(line, default=str) + "\n")
