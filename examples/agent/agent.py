"""An agent of the OpenAI Agents SDK, for `environment.agent=examples/agent/agent.py:run`."""

from agents import Agent, Runner, function_tool

from rlhf_cli.environment import calculator


@function_tool(strict_mode=False)
def calculate(expression: str) -> int:
    """Compute a sum, difference or product.

    Args:
        expression: Such as 12 * 34.
    """
    return calculator.calculate(expression)


def run(row: dict) -> str:
    agent = Agent(name="calculator", model="policy", tools=[calculate])
    return Runner.run_sync(agent, row["prompt"]).final_output
