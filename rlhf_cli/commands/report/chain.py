"""The chain of runs: which run was made from which."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from rlhf_cli.commands.report.results import key_metric
from rlhf_cli.commands.report.runs import RunRecord, manifest_of
from rlhf_cli.common.notices import has_collapsed
from rlhf_cli.reporting.plots import Row
from rlhf_cli.runs.outdated import Outdated
from rlhf_cli.store.locate import find_input, find_parent
from rlhf_cli.store.manifest import entries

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
    """Return the runs, their ancestors and their base models, in a list for each step of the chain.

    A parent that has been replaced since gets a box of its own.
    """
    lineage = Lineage(outdated or Outdated())
    for run in runs:
        lineage.add(run)
    boxes = lineage.trace()
    for _ in boxes:  # enough for the longest chain, and finite if corrupt manifests form a cycle
        for box in boxes:
            box.depth = max((parent.depth + 1 for _, parent in box.parents if parent is not box), default=0)
    depths = sorted({box.depth for box in boxes})
    return [[box for box in boxes if box.depth == depth] for depth in depths]


class Lineage:
    """Follows manifests from some runs to all that they were made from."""

    def __init__(self, outdated: Outdated):
        self._outdated = outdated
        self._boxes: dict[str, ChainBox] = {}
        self._unvisited: list[ChainBox] = []

    def add(self, run: RunRecord) -> ChainBox:
        """Return the box of a run, which `trace` completes. The record is not kept."""
        box = self._box(str(run.path), run.name, run.algorithm, run.status)
        box.metric = key_metric(run)
        box.listed = True
        self._unvisited.append(box)
        return box

    def trace(self) -> list[ChainBox]:
        """Return a box for each run and each ancestor, linked to its parents."""
        while self._unvisited:
            self._visit(self._unvisited.pop())
        return list(self._boxes.values())

    def _visit(self, box: ChainBox) -> None:
        run_dir = Path(box.key)
        manifest = manifest_of(run_dir, [])
        box.is_outdated = bool(self._outdated.reasons(run_dir))
        box.has_collapsed = has_collapsed(manifest)
        replaced = {str(path) for path in self._outdated.replaced_parents(run_dir)}
        for entry in entries(manifest, "parents"):
            if isinstance(entry.get("run_dir"), str):
                parent = self._parent_run(str(find_parent(run_dir, manifest, entry)), replaced)
                box.parents.append((str(entry.get("role", "?")), parent))
        if base := self._base_model(run_dir, manifest, replaced):
            box.parents.append(("base", base))
        for path in _data_paths(run_dir, manifest, self._outdated):
            producers = [str(place) for place in (path, *path.parents) if str(place) in self._boxes]
            if producers:
                box.parents.append(("data", self._parent_run(producers[0], replaced)))

    def _parent_run(self, key: str, replaced: set[str]) -> ChainBox:
        if key in replaced:
            return self._replaced_run(key)
        if key not in self._boxes:
            manifest = manifest_of(Path(key), [])  # a corrupt parent is shown as gone, since the report is not about it
            stage = str(manifest.get("stage", "run"))
            status = str(manifest.get("status", "gone"))
            self._unvisited.append(self._box(key, _last_parts(key), stage, status))
        return self._boxes[key]

    def _base_model(self, run_dir: Path, manifest: Row, replaced: set[str]) -> ChainBox | None:
        """Return the box of a run's base model; None if it has none, or lists it among its parents."""
        base = manifest.get("base_model")
        parents = [*replaced, *(str(entry.get("run_dir")) for entry in entries(manifest, "parents"))]
        if not isinstance(base, str) or any(_ends_in(key, base) for key in parents):
            return None
        if Path(base).is_absolute():
            base = str(find_input(run_dir, manifest, base, Path.is_dir))
        if str(Path(base).parent) in self._boxes:  # a run that is named by its model/
            base = str(Path(base).parent)
        for key in replaced:
            if key == base or _ends_in(f"{key}/model", base):
                return self._replaced_run(key)
        return self._box(base, _last_parts(base), "model", "not made by rlhf")

    def _replaced_run(self, key: str) -> ChainBox:
        name = self._boxes[key].name if key in self._boxes else _last_parts(key)
        return self._box(f"{key} (replaced)", f"{name} (replaced)", "run", "gone")

    def _box(self, key: str, name: str, stage: str, status: str) -> ChainBox:
        """Return the box with this key, adding it if it is new."""
        return self._boxes.setdefault(key, ChainBox(len(self._boxes), key, name, stage, status))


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
