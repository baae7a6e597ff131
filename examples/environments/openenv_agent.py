"""Play an OpenEnv environment, for `environment.agent=examples/environments/openenv_agent.py:play`."""

import os

from openai import BadRequestError, OpenAI
from openenv import GenericEnvClient

URL = os.environ.get("OPENENV_URL", "http://127.0.0.1:8765")


def play(row: dict) -> float:
    """Play the episode with the row's seed, and return the sum of the environment's rewards."""
    policy = OpenAI()
    messages = [{"role": "system", "content": row["prompt"]}]
    total = 0.0
    with GenericEnvClient(base_url=URL).sync() as environment:
        result = environment.reset(seed=row["seed"])
        while not result.done:
            messages.append({"role": "user", "content": result.observation["text"]})
            try:
                completion = policy.chat.completions.create(model="policy", messages=messages)
            except BadRequestError as error:
                if error.code in ("context_length_exceeded", "max_turns_exceeded"):
                    break
                raise
            response = completion.choices[0].message.content or ""
            messages.append({"role": "assistant", "content": response})
            result = environment.step({"message": response})
            total += result.reward or 0.0
    return total
