"""The calculator agent, written with smolagents. It rewrites its history, so each turn is a sequence of its own.

Its instructions are long: set environment.extra_prompt_tokens=2048.
"""

from smolagents import OpenAIServerModel, ToolCallingAgent, tool

from rlhf_cli.environment.calculator import calculate

calculator = tool(calculate)


def run(row: dict) -> str:
    agent = ToolCallingAgent(tools=[calculator], model=OpenAIServerModel("policy"), verbosity_level=-1)
    return str(agent.run(row["prompt"]))
