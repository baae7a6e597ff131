"""Tiny models as other tools publish them, and their outputs in transformers and PEFT."""

import json
from typing import NamedTuple

import torch
import transformers
from peft import LoraConfig, PeftModel, get_peft_model
from tokenizers import Regex, Tokenizer, decoders, models, pre_tokenizers

MARKS = ["<pad>", "<eos>", "<|end|>", "<|turn|>", "<unk>"]
TOKENS = [*MARKS, *"\n abcdefghijklmnopqrstuvwxyz"]
ENDINGS = {"eos": "<eos>", "newline": "<eos>\n", "mark": "<|end|>\n"}  # like Llama 3, Qwen and Gemma


class Variant(NamedTuple):
    """`maker` made the reward model's head. With `is_padded`, the policy has more rows than the other models."""

    maker: str
    ending: str
    lora: bool = False
    is_tied: bool = False
    is_padded: bool = False
    pad: str = "<pad>"

    def __str__(self):
        flags = [name for name in ("lora", "is_tied", "is_padded") if getattr(self, name)]
        return "-".join([self.maker, self.ending, *flags, self.pad.strip("<>")])


def make_tokenizer(variant):
    core = Tokenizer(models.WordLevel({token: number for number, token in enumerate(TOKENS)}, "<unk>"))
    core.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")
    core.decoder = decoders.Fuse()
    core.add_special_tokens(MARKS)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=core, eos_token="<eos>", pad_token=variant.pad)
    turn = "{{ '<|turn|>' + m.role[0] + m.content + " + repr(ENDINGS[variant.ending]) + " }}"
    prompt = "{% if add_generation_prompt %}<|turn|>a{% endif %}"
    tokenizer.chat_template = "{% for m in messages %}" + turn + "{% endfor %}" + prompt
    return tokenizer


def write_model(folder, variant, extra_rows=0, model_class=transformers.LlamaForCausalLM):
    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=len(TOKENS) + extra_rows,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.2,
        num_labels=1,
        tie_word_embeddings=variant.is_tied,
        bos_token_id=None,
        eos_token_id=TOKENS.index("<eos>"),
        pad_token_id=TOKENS.index(variant.pad),
    )
    model_class(config).save_pretrained(folder)
    make_tokenizer(variant).save_pretrained(folder)
    return folder


def write_reward_model(folder, variant):
    """Write the reward model of another tool, and return it as transformers or PEFT runs it."""
    if variant.maker == "peft":
        base = load_classifier(write_model(folder.with_name("rm_base"), variant))
        settings = LoraConfig(task_type="SEQ_CLS", r=2, target_modules=["v_proj"], init_lora_weights=False)
        get_peft_model(base, settings).save_pretrained(folder)
        make_tokenizer(variant).save_pretrained(folder)
        return load_classifier(folder)
    model = load_classifier(write_model(folder, variant, 0, transformers.LlamaForSequenceClassification))
    if variant.maker == "openrlhf":
        model.config.pad_token_id = TOKENS.index("<pad>")  # it finds the end by the attention mask
        edit_config(folder, architectures=["RewardModel"], value_head_prefix="score")
    return model


def edit_config(folder, **changes):
    file = folder / "config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | changes))


def load(folder, auto_class=transformers.AutoModelForCausalLM):
    file = folder / "adapter_config.json"
    if not file.is_file():
        return auto_class.from_pretrained(str(folder))
    base = auto_class.from_pretrained(json.loads(file.read_text())["base_model_name_or_path"])
    return PeftModel.from_pretrained(base, folder)


def load_classifier(folder):
    return load(folder, transformers.AutoModelForSequenceClassification)


@torch.no_grad()
def policy_logits(folder):
    return load(folder)(input_ids=torch.arange(len(TOKENS))[None]).logits


@torch.no_grad()
def chat_scores(model, folder, exchanges, as_openrlhf=False):
    """Score (prompt, response) pairs in one padded batch, with the tokenizer in `folder`."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    chats = [[{"role": "user", "content": p}, {"role": "assistant", "content": r}] for p, r in exchanges]
    texts = tokenizer.apply_chat_template(chats, tokenize=False)
    if as_openrlhf:
        tokenizer.pad_token = "<pad>"
        texts = [text.rstrip("\n") for text in texts]
        texts = [text if text.endswith("<eos>") else text + " <eos>" for text in texts]
    inputs = tokenizer(texts, padding=True, add_special_tokens=False, return_tensors="pt")
    return model(input_ids=inputs.input_ids, attention_mask=inputs.attention_mask).logits[:, 0].tolist()
