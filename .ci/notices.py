"""Prints the licenses of the third-party crates in a binary, for its release archive.

Usage: python3 .ci/notices.py PATH/Cargo.toml
"""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

LICENSE_PREFIXES = ("license", "licence", "unlicense", "copying", "copyright", "notice")

HEADER = """\
Third-party notices

This program is built with the Rust standard library (MIT OR Apache-2.0) and the
crates below. Each crate's unmodified source code is available at the address
given, under the crate's own license.
"""


def cargo(command: str, manifest: str) -> str:
    arguments = ["cargo", *command.split(), "--locked", "--manifest-path", manifest]
    return subprocess.check_output(arguments, encoding="utf-8")


def dependencies(manifest: str) -> list[dict[str, Any]]:
    # The metadata also lists what only tests, other features or other platforms need.
    tree = cargo("tree --edges normal --prefix none --color never", manifest)
    used = {tuple(line.split()[:2]) for line in tree.splitlines()}

    metadata = json.loads(cargo("metadata --format-version 1", manifest))
    return [
        package
        for package in metadata["packages"]
        if package["source"] and (package["name"], f"v{package['version']}") in used
    ]


def license_texts(package: dict[str, Any]) -> list[str]:
    # Search subdirectories too, because vendored code has its own licenses.
    root = Path(package["manifest_path"]).parent
    texts = [
        f"--- {path.relative_to(root)} ---\n\n{path.read_text(encoding='utf-8')}"
        for path in sorted(root.rglob("*"))
        if path.is_file() and path.name.lower().startswith(LICENSE_PREFIXES)
    ]
    if texts:
        return texts

    choices = (package["license"] or "").replace("/", " OR ").split(" OR ")
    if "Apache-2.0" not in choices:
        sys.exit(f"{package['name']} has no license file; add its text to {__file__}")
    return ["Used under the Apache License 2.0; see LICENSE-APACHE.\n"]


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)

    print(HEADER)
    for package in dependencies(sys.argv[1]):
        print("=" * 80)
        print("{name} {version} ({license})".format_map(package))
        print("Source: https://crates.io/crates/{name}/{version}\n".format_map(package))
        print("\n".join(license_texts(package)))


if __name__ == "__main__":
    main()
