"""Serve a guessing game as an OpenEnv environment on loopback, and write a file with one row for each game."""

import argparse
import json
import os
import random
import re
import socket
from pathlib import Path

import uvicorn
from openenv.core.env_server import Action, Environment, Observation, State, create_fastapi_app

MAX_GUESSES = 4
MAX_SESSIONS = 1024  # every running episode has one


class Guess(Action):
    message: str


class Hint(Observation):
    text: str


class GuessingGame(Environment):
    """The reward is 1 for a correct first guess, and 0.2 less for each further guess."""

    SUPPORTS_CONCURRENT_SESSIONS = True
    num_guesses = 0

    def reset(self, seed: int | None = None, **_: object) -> Hint:
        self.secret = random.Random(seed).randint(1, 9)
        self.num_guesses = 0
        return Hint(text="Pick a number from 1 to 9. Reply with one digit.")

    def step(self, action: Guess, **_: object) -> Hint:
        self.num_guesses += 1
        digits = re.findall(r"\d", action.message)
        if len(digits) != 1:
            hint = "Reply with exactly one digit."
        elif int(digits[0]) == self.secret:
            return Hint(text="Correct.", reward=1 - 0.2 * (self.num_guesses - 1), done=True)
        else:
            hint = f"Pick a {'higher' if int(digits[0]) < self.secret else 'lower'} number."
        return Hint(text=hint, reward=0.0, done=self.num_guesses >= MAX_GUESSES)

    @property
    def state(self) -> State:
        return State(step_count=self.num_guesses)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("output", type=Path, help="a JSONL file")
    parser.add_argument("--size", type=int, default=1000, help="number of games")
    parser.add_argument("--port", type=int, default=8765, help="0 = any free port")
    options = parser.parse_args()
    os.environ["GRADIO_ANALYTICS_ENABLED"] = "False"  # OpenEnv imports Gradio
    app = create_fastapi_app(GuessingGame, Guess, Hint, max_concurrent_envs=MAX_SESSIONS)
    rows = [
        {"prompt": f"You are playing a guessing game (round {seed}).", "seed": seed} for seed in range(options.size)
    ]
    options.output.write_text("".join(json.dumps(row) + "\n" for row in rows), encoding="utf-8")
    with socket.create_server(("127.0.0.1", options.port)) as listener:
        print(f"serving at http://127.0.0.1:{listener.getsockname()[1]}", flush=True)
        uvicorn.Server(uvicorn.Config(app, log_level="warning")).run([listener])


if __name__ == "__main__":
    main()
