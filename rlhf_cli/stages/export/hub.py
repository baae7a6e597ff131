"""Upload an export to the Hugging Face Hub. huggingface_hub finds the token; we never store or print it."""

from __future__ import annotations

from collections.abc import Sequence
from fnmatch import fnmatch
from pathlib import Path

from huggingface_hub import CommitOperationAdd, HfApi, get_token

from rlhf_cli.errors import ConfigError, Problem, RlhfError, RunFailed

# Left over from an earlier upload, transformers would load these instead of the new files, or on top of them.
OVERRIDING_FILES = ("model.safetensors", "model.safetensors.index.json", "adapter_config.json", "chat_template.*")
PROJECTOR = "mmproj-*.gguf"  # llama.cpp loads it with any GGUF file of the repository


def require_token() -> None:
    """Raise ConfigError if there is no token to upload with."""
    if get_token() is None:
        raise ConfigError(
            Problem("export.push_to_hub", "needs a token with write access: `hf auth login`, or HF_TOKEN")
        )


def upload(folder: Path, places: Sequence[str], name: str, private: bool) -> dict[str, str | bool]:
    """Upload these files of a directory in one commit, and return the manifest's entry for it.

    Raises:
        ConfigError: The repository exists, and is public or holds files that would override the new ones.
        RunFailed: The upload failed.
    """
    files = {place: folder / place for place in places}
    api = HfApi()
    try:
        repository = api.create_repo(name, private=private, exist_ok=True).repo_id
        existing = api.model_info(repository)
        if private and not existing.private:
            advice = "choose another name, or set export.private=false to publish the model"
            raise ConfigError(Problem("export.push_to_hub", f"{repository} exists and is public; {advice}"))
        remaining = {file.rfilename for file in existing.siblings or []} - files.keys()
        if "config.json" in files:
            _reject_overriding_files(repository, remaining, OVERRIDING_FILES)
        else:  # this model's projector may be there in another weight type
            own = {place.rpartition("-")[0] for place in files if fnmatch(place, PROJECTOR)}
            others = {place for place in remaining if place.rpartition("-")[0] not in own}
            _reject_overriding_files(repository, others, [PROJECTOR])
        operations = [CommitOperationAdd(place, path) for place, path in files.items()]
        commit = api.create_commit(repository, operations, commit_message="Upload with rlhf export")
    except RlhfError:
        raise
    except Exception as error:  # the client's transports have no common base class
        raise RunFailed(
            f"the upload to {name} failed ({type(error).__name__}: {error}). The export in {folder} is complete; run"
            " the same command again to retry the upload without converting again"
        ) from error
    return {"repository": repository, "commit": commit.oid, "private": bool(existing.private)}


def _reject_overriding_files(repository: str, remaining: set[str], patterns: Sequence[str]) -> None:
    stale = sorted(name for name in remaining if any(fnmatch(name, pattern) for pattern in patterns))
    if stale:
        problem = f"{repository} has {', '.join(stale)} of another model, which would be loaded with this one"
        raise ConfigError(Problem("export.push_to_hub", f"{problem}; delete that there, or choose another name"))
