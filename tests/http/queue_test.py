"""Runs the queue example as three processes, and calls it from Python and from a browser.

Usage: queue_test.py QUEUE_BINARY KILLS [BROWSER]
"""

import concurrent.futures
import contextlib
import functools
import http.client
import http.server
import json
import runpy
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path

WORKER = Path(__file__).resolve().parents[2] / "examples/queue_worker.py"
RPC, ADMIN, HTTP = ([f"127.0.0.1:{base + node}" for node in range(3)] for base in (3710, 3720, 3730))
call = functools.partial(runpy.run_path(str(WORKER))["call"], HTTP)

cleanup = contextlib.ExitStack()
work = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))


def spawn(command: list[str], env: dict[str, str] | None = None, output: str = "log") -> "subprocess.Popen[bytes]":
    with (work / output).open("a") as file:
        process = cleanup.enter_context(subprocess.Popen(command, env=env, stdout=file))
    cleanup.callback(process.kill)
    return process


def start(node: int) -> "subprocess.Popen[bytes]":
    env = {
        "SIXBELLS_DATA_DIR": str(work / str(node)),
        "SIXBELLS_REPLICAS": ",".join(RPC),
        "SIXBELLS_ADVERTISE": RPC[node],
        "SIXBELLS_ADMIN": ADMIN[node],
        "HTTP": HTTP[node],
    }
    return spawn([sys.argv[1]], env)


def metrics(node: int) -> str:
    connection = http.client.HTTPConnection(ADMIN[node], timeout=10)
    with contextlib.closing(connection), contextlib.suppress(OSError):
        connection.request("GET", "/metrics")
        return connection.getresponse().read().decode()
    return ""


def until(description: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, f"timed out: {description}"
        time.sleep(0.05)


def finished_jobs() -> list[str]:
    return [line for file in work.glob("worker*") for line in file.read_text().split("\n")[:-1]]


def wait_for_progress() -> None:
    until("all nodes are ready", lambda: all("sixbells_ready 1" in metrics(node) for node in range(3)))
    goal = len(finished_jobs()) + 50
    until("the workers make progress", lambda: len(finished_jobs()) >= goal)


def sigterm_ends_a_replica_that_waits_for_its_peers() -> None:
    node = start(0)
    until("the admin port is open", lambda: metrics(0))
    node.terminate()
    assert node.wait(30) == 0


def no_job_is_claimed_twice_or_lost(nodes: "list[subprocess.Popen[bytes]]", kills: int) -> None:
    workers = [spawn([sys.executable, str(WORKER), *HTTP], output=f"worker{n}") for n in range(4)]
    jobs: list[int] = []
    stop = threading.Event()

    def produce() -> None:
        while not stop.is_set():
            jobs.append(call("put", work="work"))

    with concurrent.futures.ThreadPoolExecutor() as pool, contextlib.ExitStack() as on_exit:
        on_exit.callback(stop.set)
        producers = [pool.submit(produce) for _ in range(2)]
        while kills:
            wait_for_progress()
            for leader in [node for node in range(3) if "sixbells_raft_is_leader 1" in metrics(node)][:1]:
                nodes[leader].kill()
                nodes[leader].wait()
                nodes[leader] = start(leader)
                kills -= 1
        wait_for_progress()
    for producer in producers:
        producer.result()

    until("all jobs are finished", lambda: len(finished_jobs()) >= len(jobs))
    finished = [json.loads(line) for line in finished_jobs()]
    assert sorted(jobs) == sorted(job["id"] for job in finished) == list(range(1, len(jobs) + 1))
    assert all(job["attempt"] == 1 and job["finished"] for job in finished)
    print(f"each of {len(jobs)} jobs was claimed once")
    for worker in workers:
        worker.kill()
        worker.wait()


def a_foreign_page_cannot_write(browser: str) -> None:
    # The hand-written route has no protection, so its job proves that the page has run.
    (work / "index.html").write_text(f"""<script type="module">
        const body = JSON.stringify({{ work: "foreign" }});
        for (const mode of ["cors", "no-cors"])
          for (const type of ["text/plain", "application/json", "text/plain; application/json"])
            await fetch("http://{HTTP[0]}/api/put", {{ method: "POST", mode, body, headers: {{ "Content-Type": type }} }})
              .catch(() => {{}});
        await fetch("http://{HTTP[0]}/put/done", {{ method: "POST", mode: "no-cors" }});
        </script>""")
    handler = functools.partial(http.server.SimpleHTTPRequestHandler, directory=str(work))
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    options = ["--headless", "--no-sandbox", "--no-proxy-server", "--dump-dom", "--virtual-time-budget=60000"]
    options += ["--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1", f"--user-data-dir={work}/browser"]
    subprocess.run([browser, *options, f"http://127.0.0.1:{server.server_port}/"], capture_output=True, timeout=120, check=True)
    assert call("take", lease={"secs": 300, "nanos": 0})["work"] == "done"
    print("a foreign page could not write")


def sigterm_ends_a_node_with_a_paused_caller_and_a_watch(node: "subprocess.Popen[bytes]") -> None:
    watch = http.client.HTTPConnection(HTTP[0], timeout=30)
    with socket.create_connection((watch.host, watch.port)) as paused:
        paused.sendall(b"POST /api/put HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\n")
        watch.request("GET", "/api/peek/watch")
        events = watch.getresponse()
        node.terminate()
        assert node.wait(30) == 0
        assert b"event: failure" in events.read()


with cleanup:
    sigterm_ends_a_replica_that_waits_for_its_peers()
    cluster = [start(node) for node in range(3)]
    no_job_is_claimed_twice_or_lost(cluster, int(sys.argv[2]))
    for name in sys.argv[3:]:
        a_foreign_page_cannot_write(name)
    sigterm_ends_a_node_with_a_paused_caller_and_a_watch(cluster[0])
