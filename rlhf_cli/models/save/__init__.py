"""Save a model as its base with other weights: the base's files, changed only where the run changed something.

The installed transformers writes its own spelling of configs, tokenizers and tensor names, which older versions and
other programs misread. Its files are used only where there is no base, or where the edited ones do not load back.
"""

from rlhf_cli.models.save.base import copy_processor_files
from rlhf_cli.models.save.model import save_model
from rlhf_cli.models.save.processor import write_processor_files
from rlhf_cli.models.save.tokenizer import save_new_tokenizer, save_tokenizer

__all__ = ["copy_processor_files", "save_model", "save_new_tokenizer", "save_tokenizer", "write_processor_files"]
