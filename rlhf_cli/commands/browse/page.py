"""The page of `rlhf browse`: collects what page.html lays out."""

from __future__ import annotations

import json
import os
from hashlib import blake2b
from pathlib import Path

from jinja2 import Environment, PackageLoader, StrictUndefined
from markupsafe import Markup

from rlhf_cli.commands.browse.charts import make_charts
from rlhf_cli.commands.browse.index import SHOWN_DECIMALS, Index, unparsed_text
from rlhf_cli.commands.browse.view import SORTS, TRAINING, View, read_view
from rlhf_cli.commands.report.images import row_images
from rlhf_cli.commands.report.responses import model_step
from rlhf_cli.commands.report.reward_names import with_reward_names
from rlhf_cli.commands.report.runs import RunRecord, read_settings
from rlhf_cli.data.kept_images import IMAGES
from rlhf_cli.data.shown_images import name_mark
from rlhf_cli.errors import ConfigError, visible
from rlhf_cli.reporting import conversation
from rlhf_cli.reporting.analysis.stored import StoredResponse, stored_prompt
from rlhf_cli.reporting.conversation.prose import literal

MAX_PROBLEMS = 5
STATUSES = {"complete": "Finished", "running": "Still running; reload for more", "failed": "Failed"}


class Pages:
    """Renders the views of one run.

    Attributes:
        images: The paths of the images that pages have shown, by the name in their URL. No other file is served.
    """

    def __init__(self, index: Index):
        self.index = index
        self.images: dict[str, str] = {}
        environment = Environment(
            loader=PackageLoader("rlhf_cli.commands.browse", "."),
            autoescape=True,
            undefined=StrictUndefined,
            trim_blocks=True,
            lstrip_blocks=True,
            finalize=_shown,
        )
        environment.filters["number"] = _number
        environment.globals |= {
            "conversation": conversation,
            "stored_prompt": stored_prompt,
            "unparsed_text": unparsed_text,
            "details": _details,
            "flags": _flags,
            "reference": _reference,
            "literal": literal,
            "show_image": self._show_image,
            "other_split": self._other_split,
            "sorts": SORTS,
            "View": View,
        }
        self._template = environment.get_template("page.html")

    def render(self, query: str) -> tuple[int, str]:
        """The HTTP status and the document for a query string, with the run's files as they are now."""
        index = self.index
        index.update()
        view = View()
        selection = None
        errors = []
        try:
            view = read_view(query)
            selection = index.select(view)
        except ConfigError as error:
            errors = error.problems
        problems = [file.problem for files in index.files.values() for file in files.values() if file.problem]
        if len(problems) > MAX_PROBLEMS:
            problems[MAX_PROBLEMS:] = [f"and problems in {len(problems) - MAX_PROBLEMS} more files"]
        shown = view.split if view.split in index.files else TRAINING
        (run,) = with_reward_names([read_settings(index.run_dir, index.run_dir.resolve().name)])
        titles = {name: run.reward_names.get(name, name) for name in index.sources(shown)}
        document = self._template.render(
            name=run.name,
            status=_status(run),
            model_step=model_step(run) if run.status == "complete" and not run.delivers_average else None,
            unit=index.unit,
            counts={split: index.num_responses(split) for split in index.files},
            sources={"": "all sources"} | titles,
            policies={"": "all"} | {name: name for name in index.policies(shown)},
            endings={"": "any"} | {name: name for name in index.endings(shown)},
            num_pending=len(index.pending),
            num_read=sum(map(len, index.files.values())),
            view=view,
            errors=errors,
            problems=problems,
            selection=selection,
            charts=make_charts(selection.totals, view, titles.get(view.source, "")) if selection else [],
        )
        return 400 if errors else 200, document

    def _show_image(self, stored_path: str) -> str:
        mark = visible(name_mark(stored_path))
        paths = row_images({IMAGES: [stored_path]}, self.index.run_dir)
        if not paths or not os.path.isfile(paths[0]):
            return Markup('<span class="note">{} no longer exists</span>').format(mark)
        name = blake2b(bytes(Path(paths[0])), digest_size=16).hexdigest()
        self.images[name] = paths[0]
        return Markup('<a href="image/{0}"><img src="image/{0}" alt="{1}" loading="lazy"/></a>').format(name, mark)

    def _other_split(self, view: View, split: str) -> str:
        """The URL of a split with the view's filters. Each split has its own prompts, iterations and sources."""
        lacks_source = view.source and view.source not in self.index.sources(split)
        dropped = ["prompt", "iteration", *(("source", "min_score", "max_score") if lacks_source else ())]
        return view.url(split=split, **dict.fromkeys(dropped, ""))


def _status(run: RunRecord) -> str:
    """Whether the run has finished; empty for a directory without a manifest."""
    status = run.stored.live.status
    return STATUSES.get(status, f"Not finished: {status}") if status else ""


def _shown(value: object) -> object:
    """Everything that the template writes is escaped after this. Only the output of its macros is already HTML."""
    return value if hasattr(value, "__html__") else visible(str(value))


def _number(value: float) -> str:
    """Three decimals, or three digits if a value would look like 0.

    >>> [_number(value) for value in (1.0, -0.12345, 0.00002, -0.0, 1500.0)]
    ['1', '-0.123', '2e-05', '0', '1500']
    """
    value = float(f"{value:.7g}")  # so that a reward and its float32 score round alike
    return f"{round(value, SHOWN_DECIMALS) or float(f'{value:.3g}') + 0:.12g}"


def _details(response: StoredResponse) -> list[tuple[str, float]]:
    """The further numbers of a response, by name. Its reward is omitted if that is also its score."""
    names = {"reward": "reward", "rank": "rank", "tokens": "tokens", "kl": "KL", "lag": "lag"}
    names |= {"num_tokens": "tokens", "judge": "judge", "given_rank": "rank in the data"}
    values = {
        label: value
        for name, label in names.items()
        if isinstance(value := response.row.get(name), int | float) and abs(value) < 1e300  # false for NaN
    }
    if "reward" in values and response.score is not None and _number(values["reward"]) == _number(response.score):
        del values["reward"]
    return list(values.items())


def _flags(response: StoredResponse) -> list[str]:
    rules = response.row.get("rules")
    flags = [f"rule: {name}" for name in rules] if isinstance(rules, list) else []
    if response.row.get("trained", response.row.get("kept")) is False:  # RAFT's samples/ call it `kept`
        flags.append("not trained on")
    return flags


def _reference(response: StoredResponse) -> str:
    value = response.reference
    if value is None:
        return ""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
