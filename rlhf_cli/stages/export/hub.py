"""Upload an export to the Hugging Face Hub. huggingface_hub finds the token; we never store or print it."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, RepoFile, get_token

from rlhf_cli.errors import ConfigError, Problem, RlhfError, RunFailed

# Left over from an earlier upload, transformers would load these instead of the new files, or on top of them.
OVERRIDING_FILES = ("model.safetensors", "model.safetensors.index.json", "adapter_config.json", "chat_template.*")


def require_token() -> None:
    """Raise ConfigError if there is no token to upload with."""
    if get_token() is None:
        raise ConfigError(
            Problem("export.push_to_hub", "needs a token with write access: `hf auth login`, or HF_TOKEN")
        )


def upload(
    folder: Path, places: Sequence[str], name: str, private: bool, sources: Sequence[str | None]
) -> dict[str, str | bool]:
    """Upload these files of a directory in one commit, and return the manifest's entry for it.

    Args:
        sources: The digests of the exported model. The commit's title has them, since two models can have one name.

    Raises:
        ConfigError: The repository exists, and is public or holds files that would override the new ones.
        RunFailed: The upload failed.
    """
    files = {place: folder / place for place in places}
    title = f"Upload model {hashlib.sha256(str(list(sources)).encode()).hexdigest()[:12]} with rlhf export"
    api = HfApi()
    try:
        repository = api.create_repo(name, private=private, exist_ok=True).repo_id
        existing = api.model_info(repository)
        if private and not existing.private:
            advice = "choose another name, or set export.private=false to publish the model"
            raise ConfigError(Problem("export.push_to_hub", f"{repository} exists and is public; {advice}"))
        remaining = {file.rfilename for file in existing.siblings or []} - files.keys()
        stale = _other_gguf_files(api, repository, remaining, title)
        if "config.json" in files:
            stale += [place for place in remaining if any(fnmatch(place, pattern) for pattern in OVERRIDING_FILES)]
        if stale:
            problem = f"{repository} has {', '.join(sorted(stale))}, which could be loaded instead of this model"
            raise ConfigError(Problem("export.push_to_hub", f"{problem}; delete that there, or choose another name"))
        operations = [CommitOperationAdd(place, path) for place, path in files.items()]
        commit = api.create_commit(repository, operations, commit_message=title)
    except RlhfError:
        raise
    except Exception as error:  # the client's transports have no common base class
        raise RunFailed(
            f"the upload to {name} failed ({type(error).__name__}: {error}). The export in {folder} is complete; run"
            " the same command again to retry the upload without converting again"
        ) from error
    return {"repository": repository, "commit": commit.oid, "private": bool(existing.private)}


def _other_gguf_files(api: HfApi, repository: str, remaining: set[str], title: str) -> list[str]:
    """Return the GGUF files that no commit with this title has written. llama.cpp may choose any of them."""
    places = {place for place in remaining if place.lower().endswith(".gguf")}
    found = api.get_paths_info(repository, sorted(places), expand=True) if places else []
    commits = {file.path: file.last_commit for file in found if isinstance(file, RepoFile)}
    return [place for place in places if not (commit := commits.get(place)) or commit.title != title]
