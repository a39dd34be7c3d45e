"""The command-line arguments that the scripts have in common."""

import argparse
import math
import shutil


def executable(text: str) -> str:
    """Parses the path or name of a program."""
    if shutil.which(text) is None:
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return text


def count(text: str) -> int:
    """Parses a positive integer."""
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def duration(text: str) -> float:
    """Parses a number of seconds."""
    if not 0.1 <= float(text) < math.inf:
        raise argparse.ArgumentTypeError("must be at least 0.1 seconds")
    return float(text)


def script_parser(description: str | None) -> argparse.ArgumentParser:
    """Returns a parser that takes the binary to measure."""
    parser = argparse.ArgumentParser(
        description=description, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("binary", type=executable)
    return parser
