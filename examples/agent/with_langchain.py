"""The calculator agent, written with LangChain."""

from langchain_core.messages import HumanMessage, ToolMessage
from langchain_openai import ChatOpenAI
from shared_tool import DEFINITION, result_of

model = ChatOpenAI(model="policy").bind_tools([DEFINITION])


def run(row: dict) -> str:
    messages = [HumanMessage(row["prompt"])]
    while True:
        message = model.invoke(messages)
        if not message.tool_calls:
            return message.content
        messages.append(message)
        messages += [ToolMessage(result_of(call["args"]), tool_call_id=call["id"]) for call in message.tool_calls]
