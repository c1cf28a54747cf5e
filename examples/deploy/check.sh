#!/usr/bin/env bash
# Checks the files in this directory with the tools that read them. It names what is not installed, and checks the rest.
#
#   apt-get install systemd prometheus
#   pip install kubernetes-validate check-jsonschema
set -uo pipefail
cd "$(dirname "$0")"
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
failed=0

has() { command -v "$1" >/dev/null 2>&1; }
skipped() { printf 'skipped  %s: %s is not installed\n' "$1" "$2"; }
check() { # what is checked, then the command
  local what=$1 said
  shift
  if said=$("$@" 2>&1); then
    printf 'ok       %s\n' "$what"
  else
    printf 'FAILED   %s\n%s\n' "$what" "$said"
    failed=1
  fi
}

if has systemd-analyze; then
  # The program is not installed here, and its absence is no mistake in the unit.
  sed 's|^ExecStart=.*|ExecStart=/bin/true|' sixbells.service >"$scratch/sixbells.service"
  # Without `--recursive-errors`, it reports mistakes, and succeeds.
  check sixbells.service systemd-analyze verify --man=no --recursive-errors=no "$scratch/sixbells.service"
else
  skipped sixbells.service systemd-analyze
fi

export PYTHONDONTWRITEBYTECODE=1
program=${CARGO_TARGET_DIR:-../../target}/debug/examples/deploy
if has cargo && has python3; then
  # The same build as for `cargo build --workspace --examples`, but for one program.
  check 'the example' cargo build --quiet --workspace --example deploy --features sixbells-examples/tls
  check 'two customers with one key, a full account, and a flood beside payments' python3 payments-test.py "$program"
else
  skipped 'payments' 'cargo or python3'
fi

if has promtool; then
  check alerts.yaml promtool check rules alerts.yaml
  if has cargo && has python3; then
    check 'each alert fires on what a cluster serves' python3 alerts-test.py "$program"
  else
    skipped 'each alert on what a cluster serves' 'cargo or python3'
  fi
  # The queries of the dashboard, as rules. Grafana fills its variables in when it asks.
  if has python3; then
    python3 - >"$scratch/queries.yaml" <<'END'
import json

panels = json.load(open("dashboard.json"))["panels"]
queries = [target["expr"].replace("$__rate_interval", "1m") for panel in panels for target in panel["targets"]]
rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
print(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
END
    check 'dashboard.json, its queries' promtool check rules "$scratch/queries.yaml"
  else
    skipped 'dashboard.json, its queries' python3
  fi
else
  skipped 'alerts.yaml and dashboard.json' promtool
fi

if has kubernetes-validate; then
  check kubernetes.yaml kubernetes-validate --strict kubernetes.yaml
  check network-policy.yaml kubernetes-validate --strict network-policy.yaml
else
  skipped kubernetes.yaml kubernetes-validate
fi

if docker compose version >/dev/null 2>&1; then
  check compose.yaml docker compose -f compose.yaml config -q
elif has check-jsonschema; then
  check compose.yaml check-jsonschema --builtin-schema vendor.compose-spec compose.yaml
else
  skipped compose.yaml 'docker compose or check-jsonschema'
fi

exit "$failed"
