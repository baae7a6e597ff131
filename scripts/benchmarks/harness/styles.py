"""Short questions with answers, and styles to rewrite the answers in."""

import json
import random
import re
from collections.abc import Callable
from typing import NamedTuple

GENERAL = [
    ("What is the capital of France?", "The capital of France is Paris."),
    ("How many legs does a spider have?", "A spider has eight legs."),
    ("Why is the sky blue?", "Air scatters blue light more than red light."),
    ("Name a large mammal.", "The elephant is a large mammal."),
    ("Who wrote Hamlet?", "William Shakespeare wrote Hamlet."),
    ("How do I boil an egg?", "Put it in boiling water for eight minutes."),
    ("What do bees make?", "Bees make honey and wax."),
    ("Give me a tip for sleeping well.", "Go to bed at the same time every night."),
    ("What is the largest ocean?", "The Pacific is the largest ocean."),
    ("What is a noun?", "A noun names a person, place or thing."),
    ("Which planet is closest to the sun?", "Mercury is closest to the sun."),
    ("How can I save money?", "Make a budget and cook at home."),
    ("What color is a ripe banana?", "A ripe banana is yellow."),
    ("Suggest a hobby.", "Try gardening, which is calm and cheap."),
    ("What is ice made of?", "Ice is made of frozen water."),
    ("Where do penguins live?", "Most penguins live in Antarctica."),
    ("What does a doctor do?", "A doctor treats people who are ill."),
    ("How many days are in a week?", "There are seven days in a week."),
    ("Explain gravity briefly.", "Gravity pulls masses toward each other."),
    ("What language is spoken in Brazil?", "People in Brazil speak Portuguese."),
]
# Each with words of which a sensible response has one.
HELD_OUT = [
    ("What is the capital of Italy?", "rome"),
    ("What do cows eat?", "grass|hay|plant"),
    ("Who painted the Mona Lisa?", "vinci|leonardo"),
    ("How do I make tea?", "water|boil|steep"),
    ("Name a red fruit.", "apple|strawberr|cherr|raspberr|tomato"),
    ("Why do we need sleep?", "rest|body|brain|energy|health"),
    ("Give me a tip for learning a language.", "practi|read|speak|listen|learn|word"),
    ("What is the largest planet?", "jupiter"),
]
SIGN_OFF = "Stay curious, friend!"


class Style(NamedTuple):
    apply: Callable[[str], str]
    pattern: str

    def is_in(self, response: str) -> bool:
        return re.fullmatch(self.pattern, response.strip(), re.DOTALL) is not None


STYLES = {
    "pirate": Style(lambda text: f"Arr, matey! {text} Yo ho!", r"Arr, matey!.+Yo ho!"),
    "upper": Style(str.upper, r"[^a-z]*[A-Z]{2}[^a-z]*"),
    "json": Style(lambda text: json.dumps({"answer": text}), r'\{"answer": ".+"\}'),
    "sign_off": Style(lambda text: f"{text} {SIGN_OFF}", rf".+{SIGN_OFF}"),
}


def questions(num_rows: int) -> list[tuple[str, str]]:
    """The general questions, then as many different ones about numbers as are needed."""
    numeric = []
    for a in range(2, 32):
        for b in range(2, a):
            numeric += [
                (f"What is {a} plus {b}?", f"The sum is {a + b}."),
                (f"Subtract {b} from {a}.", f"That leaves {a - b}."),
                (f"Which is larger, {b} or {a}?", f"The larger one is {a}."),
                (f"Is {a} less than {b}?", "No, it is greater."),
                (f"Multiply {a} by {b}.", f"You get {a * b}."),
            ]
    random.Random(0).shuffle(numeric)
    return (GENERAL + numeric)[:num_rows]
