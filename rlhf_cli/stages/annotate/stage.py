"""`rlhf annotate`: people rate, compare or rank responses in the browser; rows for rm and dpo come out.

A judgement is on the disk before the page goes on. What follows from all of them is written anew at every start, each
half a minute while people are at work, and at the end.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from rlhf_cli.common import notices
from rlhf_cli.common.files import write_rows
from rlhf_cli.common.presence import is_file
from rlhf_cli.common.wrapping import print_wrapped
from rlhf_cli.data.kept_images import keep_image
from rlhf_cli.distributed.process import RankProcess, rank_log
from rlhf_cli.options.schema import AnnotateConfig, to_dict
from rlhf_cli.reporting.display import Display
from rlhf_cli.reporting.tables import in_parts, opinion
from rlhf_cli.runs import manifest
from rlhf_cli.stages.annotate.items import read_items, recover_groups
from rlhf_cli.stages.annotate.results import write_results
from rlhf_cli.stages.annotate.server import serve
from rlhf_cli.stages.annotate.study import ITEMS, Study
from rlhf_cli.store.judgements import has_judgements
from rlhf_cli.store.layout import ALL_RESPONSES, ANNOTATION, COMPARISONS, DEMONSTRATIONS, JUDGEMENTS, REWRITTEN
from rlhf_cli.store.manifest import update_manifest
from rlhf_cli.store.status import Status

RESULTS_SECONDS = 30.0


def run(config: AnnotateConfig, run_dir: Path, process: RankProcess) -> None:
    """The stage, in one process. It ends when all is judged and handed in, or when it is stopped."""
    begun = manifest.begin(run_dir, to_dict(config), process.world_size)
    display = Display(process.terminal, config.logging.progress, config.stage, config.logging.verbose, run_dir)
    notices.install(manifest.notice_handler(run_dir, display.say))
    study = open_study(config, run_dir, begun["data"], display.say)
    write_results(study, run_dir)
    if not study.is_complete:
        show_page(study, run_dir, display, process)
    annotation = write_results(study, run_dir)
    found = opinion(annotation)
    for table in found.figures:
        for part in in_parts(table, display.console.width):
            display.grid(part)
    for line in found.remarks:
        display.say(line)
    files = [run_dir / name for name in (COMPARISONS, REWRITTEN, DEMONSTRATIONS, ANNOTATION)]
    display.say(", ".join(str(file) for file in files if is_file(file)))
    status: Status = "complete" if study.is_complete else "interrupted"
    metrics: dict[str, Any] = {name: annotation[name] for name in ("judgements", "comparisons")}
    output = {"kind": "comparisons", "task": None, "path": COMPARISONS, "format": "jsonl"}
    update_manifest(run_dir, status=status, metrics=metrics, output=output)


def open_study(
    config: AnnotateConfig, run_dir: Path, sources: list[dict[str, Any]], say: Callable[[str], None]
) -> Study:
    """Read the items from the data, or from the first judgement on, from the run. `sources` is the manifest's data."""
    if not has_judgements(run_dir):
        store_items(config, run_dir, say)
    study = Study(run_dir, config.annotate)
    if not study.has_all_responses and (groups := recover_groups(config.data, sources, study.items)):
        write_rows(run_dir / ALL_RESPONSES, [group._asdict() for group in groups])
        study = Study(run_dir, config.annotate)
    for rater, judgements in study.removed.items():
        skipped = f"{len(judgements)} judgements of {rater} are skipped, since annotate.raters lacks that name"
        notices.notify("skipped_rows", f"{skipped}; they stay in {run_dir / JUDGEMENTS}, and count if you add it")
    return study


def store_items(config: AnnotateConfig, run_dir: Path, say: Callable[[str], None]) -> None:
    material = read_items(config.data, config.annotate, say, partial(keep_image, run_dir=run_dir))
    write_rows(run_dir / ITEMS, [item._asdict() for item in material.items])
    write_rows(run_dir / ALL_RESPONSES, [group._asdict() for group in material.groups])
    update_manifest(run_dir, data=material.sources)


def show_page(study: Study, run_dir: Path, display: Display, process: RankProcess) -> None:
    """Let people judge until all is done, or until this process is asked to stop."""
    rank_log(run_dir, process.rank).chmod(0o600)  # what is shown stands there, too, and the addresses are the keys
    shown = in_results = len(study.ids)
    written_at = time.monotonic()

    def tick() -> bool:
        nonlocal shown, in_results, written_at
        if len(study.ids) != shown:
            shown = len(study.ids)
            progress = {rater: study.progress(rater) for rater in study.settings.raters}
            done = sum(judged for judged, _ in progress.values())
            display.step(done, {rater: f"{judged}/{total}" for rater, (judged, total) in progress.items()})
        if shown != in_results and time.monotonic() > written_at + RESULTS_SECONDS:
            write_results(study, run_dir)
            in_results, written_at = shown, time.monotonic()
        return process.watch.requested > 0

    if study.settings.host not in ("127.0.0.1", "localhost"):
        risk = "open to the network: anyone with a URL below can read the responses and judge as that rater"
        notices.notify("unguarded", f"{risk}. Traffic is not encrypted, so use a network that you trust")
    done, total = map(sum, zip(*map(study.progress, study.settings.raters), strict=True))
    display.start(done, total, "judgement")
    process.watch.loop_started()
    serve(study, run_dir, display.say, tick)
    tick()
    display.stop()


def dry_run(config: AnnotateConfig, world_size: int) -> None:
    """Read the responses; print what would be judged."""
    if config.run_dir and has_judgements(Path(config.run_dir).expanduser()):
        print_wrapped(f"the items are those in {Path(config.run_dir, ITEMS)}, since the run has judgements")
    else:
        read_items(config.data, config.annotate, print_wrapped)
