"""Runs shell commands that may use `kubectl exec`."""

from support import sh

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
