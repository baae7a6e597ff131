"""The calculator agent, written with the OpenAI SDK."""

import json

from openai import OpenAI
from shared_tool import DEFINITION, result_of

client = OpenAI()


def run(row: dict) -> str:
    messages = [{"role": "user", "content": row["prompt"]}]
    tools = [{"type": "function", "function": DEFINITION}]
    while True:
        message = client.chat.completions.create(model="policy", messages=messages, tools=tools).choices[0].message
        if not message.tool_calls:
            return message.content
        messages.append(message)
        for call in message.tool_calls:
            result = result_of(json.loads(call.function.arguments))
            messages.append({"role": "tool", "tool_call_id": call.id, "content": result})
