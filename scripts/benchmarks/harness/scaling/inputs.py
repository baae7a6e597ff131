"""The files, models and commands that the cases of scaling.py are made of."""

from __future__ import annotations

import json
import random
import shutil
import sys
from collections.abc import Iterable, Mapping
from functools import cached_property
from pathlib import Path
from typing import Any

from harness.compare import ROOT, run_script
from harness.scaling.usage import Command

MERGED_LAYERS = 2
PROMPT_CHARACTERS = 200
THROUGH_API = (
    "import sys; from rlhf_cli import api; stage, *words = sys.argv[1:];"
    "getattr(api, stage.replace('-', '_'))(api.compose(stage, words))"
)


class Inputs:
    """Makes the inputs of one case after another. Models and the server are shared, and made when first needed."""

    def __init__(self, text: Path, work: Path, env: Mapping[str, str], uses_api: bool):
        self.work = work
        self.env = env
        self.folder = work
        self._file = text.resolve()
        self._text = text.read_text(encoding="utf-8")
        self._uses_api = uses_api
        self._random = random.Random(0)

    def begin(self, name: str) -> Path:
        """Return the empty folder of a new case, whose passages do not depend on earlier cases."""
        self._random.seed(0)
        self.folder = self.work / name
        shutil.rmtree(self.folder, ignore_errors=True)
        self.folder.mkdir()
        return self.folder

    def passage(self, num_characters: int = PROMPT_CHARACTERS) -> str:
        start = self._random.randrange(max(1, len(self._text) - num_characters))
        return self._text[start : start + num_characters].strip()

    def write(self, rows: Iterable[Mapping[str, Any]], name: str | Path = "rows.jsonl") -> str:
        """Write JSON Lines into the case's folder, and return the path."""
        with (self.folder / name).open("w", encoding="utf-8") as file:
            file.writelines(json.dumps(row) + "\n" for row in rows)
        return str(self.folder / name)

    def prompts(self, count: int) -> str:
        return self.write({"prompt": f"{number}. {self.passage()}"} for number in range(count))

    def model(self, name: str) -> str:
        """Return the path of one of the models of models.py."""
        models = self.work / "models"
        if not (models / "complete").exists():
            models.mkdir(exist_ok=True)
            job = {"text": str(self._file), "layers": [MERGED_LAYERS, 10 * MERGED_LAYERS]}
            run_script("scaling/models", job, self.env, models)
            (models / "complete").touch()
        return str(models / name)

    @cached_property
    def url(self) -> str:
        """That of a local server, which answers at once as a scoring server or as a judge."""
        sys.path.append(str(ROOT))
        from tests.support.http_server import Server, verdict

        def answer(request: dict[str, Any]) -> Any:
            server.asked.clear()
            if "model" in request:
                return {"choices": verdict(5)["choices"]}  # without its fixed count of tokens, which implies a cut
            return {"rewards": [len(text) for text in request["responses"]]}

        server = Server()
        server.answers = [answer]
        return server.url

    def stage(self, name: str, settings: Mapping[str, Any]) -> Command:
        """Return the command of a stage, which writes to run/ unless the settings name a `run_dir`."""
        words = [f"{key}={_override(value)}" for key, value in {"run_dir": "run", **settings}.items()]
        return Command([sys.executable, "-c", THROUGH_API, name, *words]) if self._uses_api else rlhf(name, *words)


def rlhf(*words: str) -> Command:
    return Command([sys.executable, "-m", "rlhf_cli", *words])


def _override(value: Any) -> str:
    """Spell a value for Hydra, whose mappings have unquoted keys."""
    if isinstance(value, list):
        return f"[{','.join(map(_override, value))}]"
    if isinstance(value, dict):
        return "{" + ",".join(f"{key}:{_override(entry)}" for key, entry in value.items()) + "}"
    return json.dumps(value, ensure_ascii=False)
