"""An MCP server on standard input and output, with a hundred tools for the tests of tool search."""

import json
import sys

SCHEMA = {"type": "object", "properties": {"day": {"type": "integer", "description": "The day of the month."}}}
TOOLS = [
    {"name": f"port_{n}", "description": f"Returns the tides of berth{n}.", "inputSchema": SCHEMA} for n in range(100)
]

for line in sys.stdin:
    message = json.loads(line)
    parameters = message.get("params", {})
    results = {
        "initialize": {
            "protocolVersion": parameters.get("protocolVersion"),
            "capabilities": {"tools": {}},
            "serverInfo": {"name": "ports", "version": "1"},
        },
        "tools/list": {"tools": TOOLS},
        "tools/call": {
            "content": [{"type": "text", "text": f"tides-of-{parameters.get('arguments', {}).get('day')!r}"}]
        },
    }
    if "id" in message:
        answer = {"jsonrpc": "2.0", "id": message["id"], "result": results.get(message.get("method"), {})}
        print(json.dumps(answer), flush=True)
