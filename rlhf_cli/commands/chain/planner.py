"""The dry runs of a chain's stages, in one process."""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from tempfile import NamedTemporaryFile, TemporaryDirectory
from typing import Any, TextIO, cast

from rlhf_cli.commands.chain.check import Link, check_chain
from rlhf_cli.commands.chain.command import split_stages
from rlhf_cli.commands.chain.disk import check_total, use_of_merge
from rlhf_cli.commands.chain.forecast import StagePlan, show_forecast
from rlhf_cli.commands.chain.stand_ins import write_stand_in
from rlhf_cli.common import notices
from rlhf_cli.common.messages import tell, tell_error
from rlhf_cli.common.presence import exists
from rlhf_cli.common.stage_prefix import naming_stages, with_stage
from rlhf_cli.config.checks import is_within
from rlhf_cli.config.ignored import request_warnings
from rlhf_cli.config.request import owners_in
from rlhf_cli.errors import EXIT_DONE, ConfigError, message
from rlhf_cli.launch import job
from rlhf_cli.launch.layout import layout
from rlhf_cli.launch.worker import plan_stage
from rlhf_cli.options.automatic.composed import planning
from rlhf_cli.options.schema import STAGES
from rlhf_cli.options.schema.building import collect
from rlhf_cli.runs.input_files import named_inputs
from rlhf_cli.runs.inputs import set_path
from rlhf_cli.training.plan.choice import chain_details, chain_forecasts
from rlhf_cli.training.plan.disk import chain_uses
from rlhf_cli.training.run.model.writer import MODEL


def main(arguments: list[str]) -> int:
    """Plan each stage that would run, until one fails. Returns the exit code."""
    stages, words = split_stages(arguments)
    links = [link for link in check_chain(stages, words, weights_needed=False) if link.is_pending]
    plans = {stage: StagePlan(is_reused=True) for stage in stages}
    with TemporaryDirectory(prefix="stand-in-") as scratch, _collecting(chain_uses) as uses, _details_in_file():
        stand_ins = {link.run_dir: Path(scratch, link.stage) for link in links}
        for link in links:
            if link.plan.restored and not link.plan.starts_ranks:
                stand_ins[link.run_dir].symlink_to(link.plan.restored.run.path.resolve())
                continue
            is_awaited = any(link.stage in later.awaited for later in links)
            num_earlier = len(uses)
            with naming_stages(owners_in(link.stage, words)), _collecting(chain_forecasts) as forecasts:
                try:
                    _plan_stage(link, stand_ins, is_awaited)
                except Exception as error:
                    return tell_error(error)
            warnings = [notice for notice in notices.handler.notices if notice.kind.severity != notices.NOTE]
            use = next(iter(uses[num_earlier:]), None)
            plans[link.stage] = StagePlan(next(iter(forecasts), None), use, warnings)
    try:
        show_forecast(plans, check_total(uses))
    except ConfigError as error:
        tell("")
        return tell_error(error)
    return EXIT_DONE


@contextmanager
def _collecting[T](variable: ContextVar[list[T]]) -> Iterator[list[T]]:
    """Collect the estimates that the dry runs inside add to a variable."""
    token = variable.set([])
    try:
        yield variable.get()
    finally:
        variable.reset(token)


@contextmanager
def _details_in_file() -> Iterator[None]:
    """Write the details of the dry runs inside to a file outside the project, and name it afterwards."""
    with NamedTemporaryFile("w", encoding="utf-8", prefix="rlhf-dry-run-", suffix=".txt", delete=False) as file:
        token = chain_details.set(cast(TextIO, file))
        try:
            yield
        finally:
            chain_details.reset(token)
            tell(f"\ndetails: {file.name}")


def _plan_stage(link: Link, stand_ins: Mapping[Path, Path], is_awaited: bool) -> None:
    """Print a stage's dry run and, if a later stage awaits its result, write a stand-in for it."""
    composed = link.plan.command
    tell(f"\n--- {link.stage}")
    print(f"\n--- {link.stage}", file=chain_details.get())
    notices.install(notices.Handler())
    for note in composed.notes:
        tell(with_stage(note))
    composed.warn()
    for warning in composed.draft.ignored:
        notices.notify("ignored_option", warning)
    if link.reward_from:
        tell(f"its options and files are checked; the rest needs the reward of {link.reward_from}")
        return
    config = _with_stand_ins(link, stand_ins)
    if config is None:
        return
    if problems := job.request_problems(config, weights_needed=False):
        raise ConfigError(composed.spelling.applied(problems))
    for problem in request_warnings(config):
        notices.notify("ignored_option", str(problem))
    stage = STAGES[link.stage]
    if link.awaited and not stage.trains:  # their dry runs may load weights
        tell("its options and files are checked; the rest needs trained weights")
    else:
        with planning(composed.planned):
            plan_stage(stage.module, config, sum(layout(getattr(config, "launch", None)).ranks))
        sys.stdout.flush()
    merge = getattr(config, "merge", None)
    if is_awaited or merge:
        with planning(composed.planned):
            write_stand_in(config, stand_ins[link.run_dir])
    if merge:
        chain_uses.get().append(use_of_merge(merge, link.run_dir, stand_ins[link.run_dir] / MODEL))


def _with_stand_ins(link: Link, stand_ins: Mapping[Path, Path]) -> Any:
    """Return the stage's config with stand-ins for its untrained inputs, or None if one of these has no stand-in."""
    values = copy.deepcopy(link.plan.values)
    for named in named_inputs(values):
        for run_dir, stand_in in stand_ins.items():
            if named.is_derived or stand_in.name not in link.awaited or not is_within(named.path, [run_dir]):
                continue
            path = stand_in / named.place.resolve().relative_to(run_dir.resolve())
            if named.kind == "data" or not exists(path):
                tell(f"its options and files are checked; the rest needs {named.path}")
                return None
            if not stand_in.is_symlink():  # which leads to a finished run that will be restored
                text = f"{named.path} has yet to be trained; {path} stands in, without weights"
                print(message(text), file=chain_details.get())
            set_path(values, named._replace(path=str(path)))
    return collect(type(link.plan.command.config), values)[0]
