"""The names of the files beside a model's config and weights."""

# Only files that are named here are inherited. Anything else may be stale: weights in other formats, the model card,
# training state, evaluation results.
GENERATION_CONFIG = "generation_config.json"
TOKENIZER_CONFIG = "tokenizer_config.json"
TOKENIZER_JSON = "tokenizer.json"
SPECIAL_TOKENS_MAP = "special_tokens_map.json"
ADDED_TOKENS = "added_tokens.json"
TEMPLATE_FILE = "chat_template.jinja"
TEMPLATE_FOLDER = "additional_chat_templates"
PROCESSOR_TEMPLATE = "chat_template.json"
PIECE_FILES = ("tokenizer.model", "spiece.model", "sentencepiece.model", "sentencepiece.bpe.model", "tiktoken.model")
VOCABULARY_FILES = (*PIECE_FILES, "vocab.json", "vocab.txt", "merges.txt", "bpe.codes")
OTHER_VOCABULARY_FILES = ("*.model", "*.tiktoken")  # inherited only if the tokenizer's code names them
# mistral-common's files have a fixed chat format and no place for added tokens.
MISTRAL_FILES = ("tekken.json", "tokenizer.model.v*")
TOKENIZER_FILES = (
    TOKENIZER_CONFIG,
    TOKENIZER_JSON,
    SPECIAL_TOKENS_MAP,
    ADDED_TOKENS,
    TEMPLATE_FILE,
    f"{TEMPLATE_FOLDER}/*.jinja",
    *VOCABULARY_FILES,
    *MISTRAL_FILES,
)
# What AutoProcessor reads besides the tokenizer. vLLM does not start a multimodal model without them.
PROCESSOR_FILES = ("preprocessor_config.json", "processor_config.json", "video_preprocessor_config.json")
LICENSE_FILES = ("LICEN[SC]E*", "NOTICE*", "USE_POLICY*", "USAGE_POLICY*")
CODE_FILES = ("*.py", *OTHER_VOCABULARY_FILES)  # the candidates for code_files
