"""The input loop of the Python drivers."""

import sys


def serve(**commands):
    for line in sys.stdin:
        command, argument = line.split()
        try:
            answer = commands[command](argument) or ""
        except Exception as error:
            answer = f"error {error!r}"
        print(answer, flush=True)
