"""The conversations and the image on which an export is compared with its source."""

from __future__ import annotations

from PIL import Image, ImageDraw

from rlhf_cli.data.rows import Message

Conversation = tuple[Message, ...]

# Pre-tokenizers differ in how they split digits, contractions, case, whitespace, punctuation and other scripts.
NUMBERS = "What is 1234567 + 89012, and 3.14159 x 2025? I'M sure you'LL say it's 100% easy; WE'VE done 42nd-order sums."
CODE = (
    "Fix this:\n\n\ndef parseHTTPResponse(x):\n    if x  ==  [[1,22,333]]:\t# later...\n"
    '        return {"a_b": x};\r\n}\n \nok'
)
SCRIPTS = "Translate: café naïve Übergröße, Привет мир, 你好，世界 123 こんにちは, مرحبا, नमस्ते 🙂👍🏽 (a/b) $5.00!!"
# Wrong rotary frequencies show only over a distance.
LIST = " ".join(
    f"Box {letter} holds {7 * number % 31} pens." for number, letter in enumerate("ABCDEFGHIJKLMNOPQRSTUVWX")
)


def _conversation(*turns: str, system: str | None = None) -> Conversation:
    messages = [Message("assistant" if number % 2 else "user", turn) for number, turn in enumerate(turns)]
    return tuple(messages) if system is None else (Message("system", system), *messages)


# Each ends with the response whose probabilities are compared.
CONVERSATIONS = {
    "one question": _conversation("Name a prime number.", "Seven is a prime, because only one and seven divide it."),
    "numbers": _conversation(NUMBERS, "The sum is 1323579, and the product is about 6361.72."),
    "code": _conversation(CODE, "The closing brace on the last line has no opening brace, so remove it."),
    "other scripts": _conversation(SCRIPTS, "Most of these words are greetings, such as hello world in Russian."),
    "long prompt": _conversation(
        f"{LIST} Repeat the first sentences.", "Box A holds 0 pens. Box B holds 7 pens. Box C holds 14 pens."
    ),
    "system prompt": _conversation(
        "Who wrote Hamlet?", "William Shakespeare wrote Hamlet around the year 1600.", system="Answer in one sentence."
    ),
    "three turns": _conversation(
        *("My cat is called Miso.", "That is a fine name.", "She is three years old.", "She is still young, then."),
        *("What do you know about my cat?", "Your cat is called Miso, and she is three years old."),
    ),
    "system prompt and two turns": _conversation(
        *("Name a color.", "Green.", "Name three more.", "Red, blue and yellow are three more colors."),
        system="You help a painter.",
    ),
}

# Most words of the response depend on the image.
IMAGE_QUESTION = "Name the color and the shape of each object."
IMAGE_RESPONSE = "Red circle, blue square, green triangle, yellow background. The text says MOON 47"


def draw_image(side: int) -> Image.Image:
    """The square image that IMAGE_RESPONSE describes. Its edges are soft, so that resizing methods agree on it."""
    image = Image.new("RGB", (96, 96), "yellow")
    pen = ImageDraw.Draw(image)
    pen.ellipse((6, 6, 40, 40), fill="red")
    pen.rectangle((56, 8, 88, 40), fill="blue")
    pen.polygon([(48, 44), (28, 74), (68, 74)], fill="green")
    pen.text((24, 80), "MOON 47", fill="black")
    return image.resize((side, side), Image.Resampling.BICUBIC)
