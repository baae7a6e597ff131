"""The tokenizer and the data of a run."""
