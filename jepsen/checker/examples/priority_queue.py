#!/usr/bin/env python3
"""A model of a queue of at most 8 [priority, id] jobs. The lowest priority is popped first."""

import json
import sys

Job = list[int]


def step(jobs: list[Job], f: str, job: Job) -> tuple[list[Job], object]:
    if f == "pop":
        return jobs[1:], jobs[0][1] if jobs else None
    if len(jobs) == 8:
        return jobs, "full"
    return sorted([*jobs, job], key=lambda job: job[0]), "stored"


for line in sys.stdin:
    request = json.loads(line)
    if request["type"] == "init":
        print(json.dumps({"state": []}), flush=True)
        continue
    jobs, result = step(request["state"], request["f"], request["input"])
    is_possible = "output" not in request or request["output"] == result
    print(json.dumps({"states": [jobs] if is_possible else []}), flush=True)
