"""Tests every alert against the metrics of a real cluster.

Usage: alerts_test.py PROGRAM, where PROGRAM is the binary of the `deploy` example.

The test starts three local nodes, makes payments, and scrapes both the admin endpoint and the
service's own recorder. For each alert, it alters the series to simulate a fault, and uses promtool
to check that the alert fires. No alert may fire without a fault.
"""

import json
import os
import re
import socket
import subprocess
import sys
import tempfile

from nodes import get, open_url, running
from support import EXAMPLE, until

GROWS = "0+600x60"
LATENCY = r'(_bucket\{.*le="(10|\+Inf)"|\{.*quantile="0.99")'

# These have values only in eventual mode. In strong mode, they are declared but empty.
TENTATIVE = 'sixbells_eventual_tentative_operations{instance="1"}'
PROMISE_AGE = 'sixbells_eventual_promise_age_seconds{instance="1", peer="2"}'
# This has a value only with certificates. With a cluster secret, it is declared but empty.
EXPIRY = 'sixbells_certificate_expiry_time_seconds{instance="1"}'

# For each alert: patterns of the series to alter, and their per-minute values in promtool notation.
FAULTS = {
    "SixbellsNoLeader": {"sixbells_raft_has_leader": "0x60"},
    "SixbellsTooFewMembers": {r'up\{.*instance="[12]"': "0x60"},
    "SixbellsNotFormed": {"sixbells_raft_term": "0x60"},
    "SixbellsWritesFail": {"sixbells_raft_proposals_total": GROWS, "sixbells_raft_proposals_failed_total": "0+20x60"},
    "SixbellsManyWritesFail": {"sixbells_raft_proposals_total": GROWS, "sixbells_raft_proposals_failed_total": "0+60x60"},
    "SixbellsOverloaded": {"sixbells_overloaded_total": GROWS},
    "SixbellsRetryStorm": {"sixbells_client_requests_total": GROWS, "sixbells_client_retries_total": "0+300x60"},
    "SixbellsMemberDown": {r'up\{.*instance="2"': "0x60"},
    "SixbellsReplicaWaiting": {"sixbells_replica_waiting": "1x60"},
    "SixbellsCommandPanicked": {"sixbells_command_panics_total": GROWS},
    "SixbellsTimersPaused": {"sixbells_timers_paused": "1x60"},
    "SixbellsLowMemory": {"sixbells_memory_low": "1x60"},
    "SixbellsNodeStopped": {"sixbells_alive": "0x60"},
    "SixbellsRestartsAgainAndAgain": {"sixbells_start_time_seconds": "1+60x60"},
    "SixbellsMemberWithoutLeader": {r'sixbells_raft_has_leader\{.*instance="2"': "0x60"},
    "SixbellsMemberNotReady": {r'sixbells_ready\{.*instance="2"': "0x60"},
    "SixbellsMemberBehind": {r'sixbells_raft_replication_lag_entries\{.*peer="2"': "20000x60"},
    "SixbellsElections": {"sixbells_raft_term": "1+1x60"},
    "SixbellsNothingBecomesFinal": {TENTATIVE: "7x60", PROMISE_AGE: "0+60x60"},
    "SixbellsTooMuchIsTentative": {TENTATIVE: "90000x60"},
    "SixbellsBranchNotReady": {"sixbells_ready": "0x60", PROMISE_AGE: "0x60"},
    "SixbellsSlowDisk": {"sixbells_log_sync_seconds" + LATENCY: GROWS},
    "SixbellsVerySlowDisk": {"sixbells_log_sync_seconds" + LATENCY: GROWS},
    "SixbellsSlowWrites": {"sixbells_raft_commit_duration_seconds" + LATENCY: GROWS},
    "SixbellsSlowNetwork": {'sixbells_rpc_duration_seconds(?=.*rpc="append")' + LATENCY: GROWS},
    "SixbellsDiskFull": {"sixbells_disk_free_bytes": "1000000000x60"},
    "SixbellsDiskFills": {"sixbells_disk_free_bytes": "9000000000-100000000x60"},
    "SixbellsNoSnapshot": {"sixbells_raft_applied_index": "900000x60"},
    "SixbellsWarnings": {"sixbells_warnings": "1x60"},
    "SixbellsCallersRefused": {r'sixbells_connections_refused_total\{.*reason="unproven"': GROWS},
    "SixbellsCertificateExpires": {EXPIRY: "7200x60"},
}
# A recorder exports these only after the first event. The admin endpoint always exports them.
LATER = {
    "sixbells_raft_proposals_failed_total": 'reason="unknown"',
    "sixbells_overloaded_total": 'reason="requests"',
    "sixbells_client_requests_total": 'op="write", outcome="ok"',
    "sixbells_client_retries_total": "",
    "sixbells_connections_refused_total": 'reason="unproven"',
}


def series(text: str, instance: int) -> dict[str, str]:
    """Parses a scrape into series and values, adding the `instance` label as Prometheus does."""
    found = {}
    for line in text.splitlines():
        if line.startswith("sixbells_"):
            sample = re.fullmatch(r"(\w+)(?:\{(.*)\})? (\S+)", line)
            assert sample, f"cannot parse {line}"
            name, labels, value = sample.groups()
            found[f'{name}{{instance="{instance}"{", " + labels if labels else ""}}}'] = value
    return found


def scrapes(program: str, dir: str) -> dict[str, dict[str, str]]:
    """Scrapes the admin endpoint (`ADMIN`) and the service's recorder (`HTTP`) on every node."""
    with running(program, dir) as cluster:
        listen, admin, http = cluster.listen, cluster.admin, cluster.http
        assert get(f"http://{http[0]}/pay/ada/5", data=b"") == "5\n"
        # A payment made on one node must appear in another node's event stream.
        with open_url(f"http://{http[1]}/changes") as page:
            assert page.readline() == b"event: all\n"
            get(f"http://{http[2]}/pay/ada/2", data=b"")
            while page.readline() != b"event: change\n":
                pass
        # Trigger an authentication failure.
        host, port = listen[0].split(":")
        with socket.create_connection((host, int(port))) as connection:
            connection.sendall(b"GET / HTTP/1.1\r\n\r\n")
            connection.recv(1)
        refused = 'sixbells_connections_refused_total{reason="unproven"}'
        until("a caller was refused", lambda: refused in get(f"http://{admin[0]}/metrics"))
        for name in (TENTATIVE, PROMISE_AGE, EXPIRY):
            assert f"# TYPE {name.split('{')[0]} gauge" in get(f"http://{admin[0]}/metrics"), f"no node declares {name}"
        # The node updates a recorder's gauges only once per second.
        until("every recorder reports ready", lambda: all("\nsixbells_ready 1" in get(f"http://{each}/metrics") for each in http))
        return {
            what: {name: value for at in range(3) for name, value in series(get(f"http://{addrs[at]}/metrics"), at + 1).items()}
            for what, addrs in {"the node": admin, "the service's recorder": http}.items()
        }


def with_fault(served: dict[str, str], known: dict[str, str], fault: dict[str, str]) -> dict[str, str]:
    """Returns the scraped series, altered to simulate `fault`."""
    found = {name: f"{value}x60" for name, value in served.items()}
    # The scraped latencies include startup and depend on the machine's load, so they must not stand for a whole hour.
    found |= {name: "0.01x60" for name in served if re.match(r"\w+_seconds\{.*quantile=", name)}
    found |= {f'up{{instance="{instance}"}}': "1x60" for instance in (1, 2, 3)}
    for name, labels in LATER.items():
        if not any(each.startswith(name) for each in found):
            assert any(each.startswith(name) for each in known), f"no node serves {name}"
            found[f'{name}{{instance="1"{", " + labels if labels else ""}}}'] = "0x60"
    for pattern, values in fault.items():
        matching = [pattern] if pattern in (TENTATIVE, PROMISE_AGE, EXPIRY) else [name for name in found if re.match(pattern, name)]
        assert matching, f"no node serves {pattern}"
        found |= dict.fromkeys(matching, values)
    return found


def main() -> None:
    rules = str(EXAMPLE / "alerts.yaml")
    with open(rules) as file:
        text = file.read()
    alerts, asked = re.findall(r"- alert: (\w+)", text), set(re.findall(r"\b(?:sixbells_\w+|up)\b", text))
    alerts.remove("SixbellsBackupTooOld")  # It uses no metric of a node; see backup-alert-test.yaml.
    assert set(alerts) == set(FAULTS), f"alerts.yaml and FAULTS list different alerts: {set(alerts) ^ set(FAULTS)}"
    with tempfile.TemporaryDirectory() as dir:
        both = scrapes(os.path.abspath(sys.argv[1]), dir)
        for what, served in both.items():
            input, expected = [], []
            for alert, fault in {"": {}, **FAULTS}.items():
                job = f"sixbells-{alert or 'well'}"
                for name, values in with_fault(served, both["the node"], fault).items():
                    if name.split("{")[0] in asked:
                        input.append({"series": name.replace("{", f'{{job="{job}", ', 1), "values": values})
                firing = f'group by (alertname) (ALERTS{{alertstate="firing", job="{job}", alertname=~"{alert or ".+"}"}})'
                samples = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
                expected.append({"expr": firing, "eval_time": "50m", "exp_samples": samples})
            test: dict[str, object] = {"rule_files": [rules], "evaluation_interval": "1m"}
            test["tests"] = [{"interval": "1m", "input_series": input, "promql_expr_test": expected}]
            path = os.path.join(dir, "test.json")
            with open(path, "w") as file:
                json.dump(test, file)
            tried = subprocess.run(["promtool", "test", "rules", path], check=False, capture_output=True, text=True)
            if tried.returncode:
                sys.exit(f"with the metrics of {what}:\n{tried.stdout}{tried.stderr}")


main()
