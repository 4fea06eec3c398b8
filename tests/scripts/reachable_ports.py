"""Prints the ports of a machine that accept a connection from here, one on each line.

Each port gets many attempts at once. They would fill its queue if they went unanswered, and Linux would then answer
with SYN cookies, which a filter by the socket's owner does not see.
Usage: reachable_ports.py ATTEMPTS HOST[,HOST…] PORT…
"""

import resource
import selectors
import socket
import sys
import time

# Time for TCP's first repetition of an attempt.
WAIT_S = 1.2


def attempt(host: str, port: int) -> socket.socket:
    connection = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    connection.setblocking(False)
    connection.connect_ex((host, port))
    return connection


def main() -> None:
    attempts = int(sys.argv[1])
    hosts = sys.argv[2].split(",")
    ports = [int(port) for port in sys.argv[3:]]

    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))

    pending = selectors.DefaultSelector()
    for port in ports:
        for host in hosts * attempts:
            pending.register(attempt(host, port), selectors.EVENT_WRITE, port)

    reached: set[int] = set()
    end = time.monotonic() + WAIT_S
    is_last_look = False

    # A busy machine may not run this process before the end, so it looks once more afterwards.
    while pending.get_map() and len(reached) < len(ports) and not is_last_look:
        is_last_look = time.monotonic() >= end
        for key, _ in pending.select(0.05):
            connection = key.fileobj
            assert isinstance(connection, socket.socket)

            if connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0:
                reached.add(key.data)
            pending.unregister(connection)
            connection.close()

    for port in sorted(reached):
        print(port)


if __name__ == "__main__":
    main()
