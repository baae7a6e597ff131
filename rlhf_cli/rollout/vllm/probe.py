"""Exit with the reason if vLLM does not know the model whose config.json is in the directory of argument 1.

Like server.py, it runs in vLLM's own Python environment and imports nothing of this package.
"""

import sys


def main() -> None:
    try:
        from vllm import ModelRegistry
        from vllm.transformers_utils.config import get_config

        (architecture,) = get_config(sys.argv[1], trust_remote_code=False).architectures
    except Exception as error:  # its transformers may be older than ours
        sys.exit(" ".join(f"{type(error).__name__}: {error}".split()))
    if architecture not in ModelRegistry.get_supported_archs():
        sys.exit(f"it has no {architecture}")


if __name__ == "__main__":
    main()
