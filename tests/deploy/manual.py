"""Reads the commands of the manual."""

import re

from support import ROOT


class Section:
    """The commands under one heading, up to the next heading."""

    def __init__(self, heading: str, page: str = "containers.md") -> None:
        _, found, rest = (ROOT / "docs" / page).read_text().partition(f"# {heading}\n")
        assert found, f"{page} has no heading {heading!r}"
        self.text = rest.partition("\n##")[0]
        self.blocks: list[str] = re.findall(r"```sh\n(.*?)```", self.text, re.DOTALL)

    def inline(self, start: str) -> str:
        """The command in the prose that begins with `start`."""
        (command,) = re.findall(f"`({re.escape(start)}[^`]*)`", self.text)
        return str(command)
