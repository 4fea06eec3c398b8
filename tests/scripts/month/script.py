"""The script of the conversations, which both the stand-in engine and the agents know.

So an agent notices a piece of an answer that is lost, repeated, or meant for somebody else.
"""

# The comment selects the parser for calls in the XML format of Qwen.
CHAT_TEMPLATE = (
    "{# <function= <parameter= #}{{ tools | tojson }}"
    "{% for message in messages %}[{{ message.role }}]{{ message.content }}{% endfor %}[assistant]"
)
ANSWER_MARK = "[assistant]"
TASK_PATTERN = r"Task (\w+)\."
# A prompt with this text crashes an engine.
POISON = "a byte sequence that no kernel survives"


def text_for(task: str) -> str:
    return f"Task {task} needs a closer look at the code, so I will read its file before I change anything."


def path_for(task: str) -> str:
    return f"src/task_{task}.rs"


def call(tool: str, parameter: str, value: str) -> str:
    return f"<tool_call>\n<function={tool}>\n<parameter={parameter}>\n{value}\n</parameter>\n</function>\n</tool_call>"
