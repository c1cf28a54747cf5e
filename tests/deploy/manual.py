"""Reads the commands of the manual, and runs them."""

import re

from support import EXAMPLE, sh

# The kubelet's stand-in has no streaming API, so `kubectl exec` enters the container directly.
KUBECTL_EXEC = """
kubectl() {
  if [ "$1" != exec ]; then command kubectl "$@"; return; fi
  local pod container='*' input=/dev/null
  while shift; [ "$1" != -- ]; do
    case $1 in -i) input=/dev/stdin ;; -c) shift; container=$1 ;; *) pod=$1 ;; esac
  done
  sh containers/$pod.$container "${@:2}" < $input
}
"""


def run(commands: str) -> str:
    return sh(KUBECTL_EXEC + commands)


class Section:
    """The commands under one heading, up to the next heading."""

    def __init__(self, heading: str, page: str = "containers.md") -> None:
        _, found, rest = (EXAMPLE.parents[1] / "docs" / page).read_text().partition(f"# {heading}\n")
        assert found, f"{page} has no heading {heading!r}"
        self.text = rest.partition("\n##")[0]
        self.blocks: list[str] = re.findall(r"```sh\n(.*?)```", self.text, re.DOTALL)

    def inline(self, start: str) -> str:
        """The command in the prose that begins with `start`."""
        (command,) = re.findall(f"`({re.escape(start)}[^`]*)`", self.text)
        return str(command)
