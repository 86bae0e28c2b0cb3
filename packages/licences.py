#!/usr/bin/env python3
"""Writes LICENSE.dependencies, which is shipped with every binary. With --check, fails if that is out of date."""

import json
import re
import subprocess
import sys
from collections import defaultdict
from pathlib import Path

TOP = Path(__file__).resolve().parent.parent
RESULT = TOP / "LICENSE.dependencies"
TARGETS = [
    "x86_64-unknown-linux-gnu",
    "aarch64-unknown-linux-musl",
    "aarch64-apple-darwin",
    "x86_64-pc-windows-gnu",
]
HEAD = "Shoal's binary contains the following software. packages/licences.py writes this file.\n"
APACHE = "Used under the Apache License, Version 2.0, whose text is in Shoal's own LICENSE."


def cargo(*args: str) -> str:
    command = ["cargo", *args, "--locked"]
    return subprocess.run(command, cwd=TOP, check=True, stdout=subprocess.PIPE, text=True).stdout


def linked_crates() -> set[str]:
    """Each as `name vVERSION`. Macros and build scripts leave no code of their own in the binary."""
    options = ["--package=shoal", "--edges=normal,no-proc-macro", "--prefix=none"]
    lines = cargo("tree", *options, *(f"--target={target}" for target in TARGETS)).splitlines()
    return {" ".join(line.split()[:2]) for line in lines}


def read(path: Path) -> str:
    return "\n".join(line.rstrip() for line in path.read_text(encoding="utf-8").splitlines()).strip("\n")


def texts_of(folder: Path, expression: str) -> list[str]:
    """The licences and notices of a crate, and of the C libraries in its subfolders."""
    files = [path for path in sorted(folder.rglob("*")) if path.is_file() and path.suffix != ".rs"]
    files = [path for path in files if re.match("licen[sc]e|copying|copyright|notice", path.name.lower())]
    # The zstd library has a choice of BSD and GPL, and is used under the former.
    files = [path for path in files if path.parts[-2:] != ("zstd", "COPYING")]
    if "AND" not in expression and "Apache-2.0" in re.split(" OR | ?/ ?", expression):
        others = [path for path in files if path.parent != folder or path.name.startswith("NOTICE")]
        return [APACHE, *map(read, others)]
    return [read(path) for path in files] or [f"Under {expression}. The crate has no licence file."]


def lua_text(folder: Path) -> str:
    """Lua has its licence at the end of its header."""
    [header] = folder.glob("lua-5.1*/lua.h")
    comment = read(header).rpartition("/****")[2]
    return "\n".join(line[2:] for line in comment.splitlines() if line == "*" or line.startswith("* "))


def render() -> str:
    names_by_text: dict[str, set[str]] = defaultdict(set)
    names_by_text[APACHE].add("Rust's standard library")
    names_by_text[read(TOP / "src/admin/page/uplot/LICENSE")].add("uPlot")
    linked = linked_crates()
    metadata = cargo("metadata", "--format-version=1", *(f"--filter-platform={target}" for target in TARGETS))
    for crate in json.loads(metadata)["packages"]:
        folder = Path(crate["manifest_path"]).parent
        if crate["name"] == "lua-src":
            names_by_text[lua_text(folder)].add("Lua")
        elif crate["source"] and f"{crate['name']} v{crate['version']}" in linked:
            for text in texts_of(folder, crate["license"]):
                names_by_text[text].add(crate["name"])
    sections = sorted((", ".join(sorted(names)), text) for text, names in names_by_text.items())
    return HEAD + "".join(f"\n{'=' * 80}\n{names}\n\n{text}\n" for names, text in sections)


if __name__ == "__main__":
    match sys.argv[1:]:
        case []:
            RESULT.write_text(render(), encoding="utf-8")
        case ["--check"]:
            if RESULT.read_text(encoding="utf-8") != render():
                sys.exit("LICENSE.dependencies is out of date: run packages/licences.py")
        case _:
            sys.exit("usage: packages/licences.py [--check]")
