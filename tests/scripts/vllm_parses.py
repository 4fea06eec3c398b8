"""Prints for each command line whether the parser of `vllm serve` and its own validation accept it.

Usage: JSON_LIST_OF_COMMAND_LINES
"""

import json
import sys

from ask_engine import vllm_parser


def main() -> None:
    parser = vllm_parser()
    from vllm.engine.arg_utils import AsyncEngineArgs
    from vllm.entrypoints.cli.serve import cmd_init

    def accepts(line: list[str]) -> bool:
        try:
            arguments = parser.parse_args(line[2:])
            cmd_init()[0].validate(arguments)
            AsyncEngineArgs.from_cli_args(arguments)
        except (SystemExit, Exception) as error:
            print(line, repr(error))
            return False
        return True

    print(json.dumps([accepts(line) for line in json.loads(sys.argv[1])]))


if __name__ == "__main__":
    main()
