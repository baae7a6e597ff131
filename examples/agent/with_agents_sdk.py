"""The calculator agent, written with the OpenAI Agents SDK, which uses the Responses API."""

import json

from agents import Agent, FunctionTool, Runner
from shared_tool import DEFINITION, result_of


async def invoke(context, arguments: str) -> str:
    return result_of(json.loads(arguments))


tool = FunctionTool(
    DEFINITION["name"], DEFINITION["description"], DEFINITION["parameters"], invoke, strict_json_schema=False
)
agent = Agent(name="calculator", tools=[tool])


async def run(row: dict) -> str:
    return (await Runner.run(agent, row["prompt"])).final_output
