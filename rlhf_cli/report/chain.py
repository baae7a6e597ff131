"""The chain of runs: which run was made from which."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.notices import has_collapsed
from rlhf_cli.report.outdated import Outdated
from rlhf_cli.report.results import key_metric
from rlhf_cli.report.runs import RunRecord, entries, manifest_of
from rlhf_cli.store.locate import find_input, find_parent

BOX_WIDTH = 260
BOX_HEIGHT = 92
COLUMN_GAP = 48
ROW_GAP = 12


@dataclass(eq=False)
class ChainBox:
    """A run in the chain, or a model that no run made.

    number: for links; key: its path, or a hub id; listed: whether the report is about it; parents: (role, box);
    depth: length of the longest way to it from a model at the beginning.
    """

    number: int
    key: str
    name: str
    stage: str
    status: str
    metric: str | None = None
    listed: bool = False
    parents: list[tuple[str, ChainBox]] = field(default_factory=list)
    depth: int = 0
    is_outdated: bool = False
    has_collapsed: bool = False


class Drawing(NamedTuple):
    """The chain on the page, in pixels. places: the top left corner of each box; edges: SVG paths."""

    places: dict[ChainBox, tuple[int, int]]
    edges: list[str]
    width: int
    height: int
    box_size: tuple[int, int] = (BOX_WIDTH, BOX_HEIGHT)


def make_chain(runs: Sequence[RunRecord], outdated: Outdated | None = None) -> list[list[ChainBox]]:
    """The runs, those that they were made from as far as they are still there, and the models at the very beginning;
    a list for each step of the chain. A parent that has been replaced since gets a box of its own."""
    outdated = outdated or Outdated()
    boxes: dict[str, ChainBox] = {}

    def add(key: str, name: str, *fields: Any) -> ChainBox:
        return boxes.setdefault(key, ChainBox(len(boxes), key, name, *fields))

    def add_replaced(key: str) -> ChainBox:
        name = boxes[key].name if key in boxes else _last_parts(key)
        return add(f"{key} (replaced)", f"{name} (replaced)", "run", "gone")

    waiting = [
        (add(str(run.path), run.name, run.algorithm, run.status, key_metric(run), True), run.manifest) for run in runs
    ]
    while waiting:
        box, manifest = waiting.pop()
        box.is_outdated = bool(outdated.reasons(Path(box.key)))
        box.has_collapsed = has_collapsed(manifest)
        replaced = {str(path) for path in outdated.replaced_parents(Path(box.key))}
        for entry in entries(manifest, "parents"):
            if isinstance(entry.get("run_dir"), str):
                key = str(find_parent(Path(box.key), manifest, entry))
                if key in replaced:
                    box.parents.append((str(entry.get("role", "?")), add_replaced(key)))
                    continue
                if key not in boxes:
                    # One that is damaged is shown like one that is gone; the report is not about it.
                    found = manifest_of(Path(key), [])
                    fields = (str(found.get("stage", "run")), str(found.get("status", "gone")))
                    waiting.append((add(key, _last_parts(key), *fields), found))
                box.parents.append((str(entry.get("role", "?")), boxes[key]))
        base = manifest.get("base_model")
        keys = [*replaced, *(str(entry.get("run_dir")) for entry in entries(manifest, "parents"))]
        if isinstance(base, str) and not any(_ends_in(key, base) for key in keys):
            if Path(base).is_absolute():
                base = str(find_input(Path(box.key), manifest, base, Path.is_dir))
            inside = str(Path(base).parent)  # the run that made it, if it is named by its model/
            base = inside if inside in boxes else base
            if makers := [key for key in replaced if _ends_in(f"{key}/model", base) or key == base]:
                box.parents.append(("base", add_replaced(makers[0])))
            else:
                box.parents.append(("base", add(base, _last_parts(base), "model", "not made by rlhf")))
        for path in _data_paths(Path(box.key), manifest, outdated):  # rows that a listed run has made, or its samples
            makers = [str(place) for place in (path, *path.parents) if str(place) in boxes]
            box.parents += [("data", add_replaced(key) if key in replaced else boxes[key]) for key in makers[:1]]
    for _ in boxes:  # enough for the longest chain; circles, which only damaged manifests have, do not go on for ever
        for box in boxes.values():
            box.depth = max((parent.depth + 1 for _, parent in box.parents if parent is not box), default=0)
    depths = sorted({box.depth for box in boxes.values()})
    return [[box for box in boxes.values() if box.depth == depth] for depth in depths]


def draw_chain(steps: Sequence[Sequence[ChainBox]]) -> Drawing:
    """Place the boxes in a column for each step, and connect each with its parents."""
    places = {
        box: (column * (BOX_WIDTH + COLUMN_GAP), row * (BOX_HEIGHT + ROW_GAP))
        for column, step in enumerate(steps)
        for row, box in enumerate(step)
    }
    edges = []
    for box, (x, y) in places.items():
        for parent in dict.fromkeys(parent for _, parent in box.parents):
            start_x = places[parent][0] + BOX_WIDTH
            start_y = places[parent][1] + BOX_HEIGHT // 2
            end_y = y + BOX_HEIGHT // 2
            edges.append(f"M{start_x},{start_y} C{start_x + COLUMN_GAP},{end_y} {start_x},{end_y} {x},{end_y}")
    width = max(x for x, _ in places.values()) + BOX_WIDTH
    return Drawing(places, edges, width, max(y for _, y in places.values()) + BOX_HEIGHT)


def _data_paths(run_dir: Path, manifest: dict[str, Any], outdated: Outdated) -> list[Path]:
    """Where a run's data is now, or else where it was."""
    found = [named.place.resolve() for named, _ in outdated.inputs(run_dir) if named.kind == "data"]
    return list(dict.fromkeys(found)) or [Path(str(entry.get("path"))) for entry in entries(manifest, "data")]


def _ends_in(absolute: str, named: str) -> bool:
    """Whether a path, perhaps relative to a directory that is not known any more, can be the absolute one."""
    parts = Path(named).parts
    return bool(parts) and Path(absolute).parts[-len(parts) :] == parts


def _last_parts(path: str) -> str:
    return str(Path(*Path(path).parts[-2:]))
