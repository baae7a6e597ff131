"""One calculator for `environment.tools` and for the agents next to this file, so that all give the same tokens."""

from rlhf_cli.environment import calculator

DEFINITION = {
    "name": "calculate",
    "description": "Compute a sum, difference or product.",
    "parameters": {
        "type": "object",
        "properties": {"expression": {"type": "string", "description": "Such as 12 * 34."}},
        "required": ["expression"],
    },
}


def calculate(expression: str):  # a return annotation would become a key that not every client can send
    """Compute a sum, difference or product.

    Args:
        expression: Such as 12 * 34.
    """
    return calculator.calculate(expression)


def result_of(arguments: dict) -> str:
    try:
        return str(calculate(**arguments))
    except (TypeError, ValueError) as error:
        return str({"error": str(error)})
