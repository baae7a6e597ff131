"""The page of `rlhf browse`: collects what page.html lays out."""

from __future__ import annotations

import json
import os
import re
from hashlib import blake2b
from pathlib import Path

from jinja2 import Environment, PackageLoader, StrictUndefined

from rlhf_cli.commands.browse.charts import make_charts
from rlhf_cli.commands.browse.index import Index
from rlhf_cli.commands.browse.parts import prompt_parts, response_parts, unparsed_text
from rlhf_cli.commands.browse.view import SORTS, TRAINING, View, read_view
from rlhf_cli.commands.report.images import row_images
from rlhf_cli.data.kept_images import IMAGES
from rlhf_cli.data.shown_images import name_mark
from rlhf_cli.errors import ConfigError, visible
from rlhf_cli.reporting.analysis.stored import StoredResponse

MAX_PROBLEMS = 5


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
            "prompt_parts": prompt_parts,
            "response_parts": response_parts,
            "unparsed_text": unparsed_text,
            "details": _details,
            "flags": _flags,
            "reference": _reference,
            "split_at": _split_at,
            "image_url": self._image_url,
            "name_mark": name_mark,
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
        document = self._template.render(
            name=index.run_dir.resolve().name,
            counts={split: index.num_responses(split) for split in index.files},
            sources={"": "all sources"} | {name: name for name in index.sources(shown)},
            endings={"": "any"} | {name: name for name in index.endings(shown)},
            num_pending=len(index.pending),
            num_read=sum(map(len, index.files.values())),
            view=view,
            errors=errors,
            problems=problems,
            selection=selection,
            charts=make_charts(selection.totals, view) if selection else [],
        )
        return 400 if errors else 200, document

    def _image_url(self, stored_path: str) -> str | None:
        """None if the file no longer exists."""
        paths = row_images({IMAGES: [stored_path]}, self.index.run_dir)
        if not paths or not os.path.isfile(paths[0]):
            return None
        name = blake2b(bytes(Path(paths[0])), digest_size=16).hexdigest()
        self.images[name] = paths[0]
        return f"image/{name}"


def _shown(value: object) -> object:
    """Everything that the template writes is escaped after this. Only the output of its macros is already HTML."""
    return value if hasattr(value, "__html__") else visible(str(value))


def _number(value: float) -> str:
    """Three decimals, or three digits if a value would look like 0.

    >>> [_number(value) for value in (1.0, -0.12345, 0.00002, -0.0, 1500.0)]
    ['1', '-0.123', '2e-05', '0', '1500']
    """
    value = float(f"{value:.7g}")  # so that a reward and its float32 score round alike
    return f"{round(value, 3) or float(f'{value:.3g}') + 0:.12g}"


def _details(response: StoredResponse) -> list[tuple[str, float]]:
    """The further numbers of a response, by name. Its reward is omitted if that is also its score."""
    names = {"reward": "reward", "rank": "rank", "tokens": "tokens", "kl": "KL", "lag": "lag"}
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


def _split_at(text: str, search: str) -> list[str]:
    """The pieces of a text; every second one is an occurrence of `search`."""
    return re.split(f"({re.escape(search)})", text, flags=re.IGNORECASE) if search else [text]
