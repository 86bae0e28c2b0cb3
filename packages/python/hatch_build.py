"""Puts the server into the wheel: the one that SHOAL_BINARY names, or else one that cargo builds.

A wheel is for the machine that builds it. For a release, ./build names a target, and the platform tag then
says what the binary needs.
"""

import json
import os
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from elftools.elf.dynamic import DynamicSegment
from elftools.elf.elffile import ELFFile
from elftools.elf.gnuversions import GNUVerNeedSection
from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from macholib.mach_o import CPU_TYPE_NAMES, LC_BUILD_VERSION, LC_VERSION_MIN_MACOSX
from macholib.MachO import MachO
from packaging.tags import platform_tags

# The first version that pip knows for both processors.
OLDEST_GLIBC_MINOR = 17
SYSTEM_LIBRARY = re.compile(r"(lib(c|m|dl|rt|util|pthread|gcc_s)|ld-linux[\w-]*)\.so\.\d")


class BinaryHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        given = os.environ.get("SHOAL_BINARY")
        binary = Path(given) if given else compile_server(Path(self.root).resolve().parent.parent)
        if not binary.is_file():
            raise SystemExit(f"shoal-cache: SHOAL_BINARY must be the absolute path of a file, not {binary}")
        if target := os.environ.get("SHOAL_WHEEL_TARGET"):
            try:
                platform = platform_tag(target, binary, os.environ["SHOAL_WHEEL_TARGETS"].split())
            except Exception as error:
                raise SystemExit(f"build: cannot pack {binary} for {target}: {error}") from error
        else:
            platform = next(iter(platform_tags()))
        self._copies = tempfile.TemporaryDirectory()
        copy = Path(self._copies.name, "shoal.exe" if platform.startswith("win") else "shoal")
        shutil.copyfile(binary, copy)
        copy.chmod(0o755)
        build_data["force_include"][str(copy)] = f"shoal_cache/bin/{copy.name}"
        build_data["tag"] = f"py3-none-{platform}"
        build_data["pure_python"] = False

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._copies.cleanup()


def compile_server(top: Path) -> Path:
    """Builds the server from the repository at `top`, and returns its path."""
    if shutil.which("cargo") is None:
        raise SystemExit(
            "shoal-cache: cargo is missing. Install Rust from https://rustup.rs and a C compiler, "
            "or set SHOAL_BINARY to the path of a ready binary"
        )
    command = ["cargo", "build", "--release", "--locked", "--bin", "shoal"]
    # Cargo says where the program is, which its settings may change.
    built = subprocess.run(
        [*command, "--message-format", "json-render-diagnostics"], cwd=top, stdout=subprocess.PIPE
    )
    if built.returncode != 0:
        raise SystemExit(f"shoal-cache: `{' '.join(command)}` has failed, for the reason above")
    paths = (json.loads(line).get("executable") for line in built.stdout.splitlines())
    return Path(next(filter(None, paths)))


def platform_tag(target: str, binary: Path, all_targets: list[str]) -> str:
    match target.split("-", 1):
        case ["x86_64" | "aarch64" as cpu, "unknown-linux-gnu"]:
            libraries, glibc_minor = linux_needs(binary, cpu)
            if foreign := [name for name in libraries if not SYSTEM_LIBRARY.fullmatch(name)]:
                raise ValueError(f"it needs {foreign}, which not every system has")
            return f"manylinux_2_{glibc_minor}_{cpu}"
        case ["x86_64" | "aarch64" as cpu, "unknown-linux-musl"]:
            libraries, _ = linux_needs(binary, cpu)
            if libraries:
                raise ValueError(f"it is not static, as it needs {libraries}")
            if f"{cpu}-unknown-linux-gnu" in all_targets:
                return f"musllinux_1_1_{cpu}"
            return f"manylinux_2_{OLDEST_GLIBC_MINOR}_{cpu}.musllinux_1_1_{cpu}"
        case ["x86_64" | "aarch64" as cpu, "apple-darwin"]:
            return macos_tag(binary, "arm64" if cpu == "aarch64" else cpu)
        case ["x86_64", "pc-windows-gnu"]:
            if not binary.read_bytes().startswith(b"MZ"):
                raise ValueError("it is no Windows program")
            return "win_amd64"
        case _:
            raise ValueError("the target is unknown")


def linux_needs(binary: Path, cpu: str) -> tuple[list[str], int]:
    """The shared libraries that a binary needs, and the minor version of glibc."""
    libraries = []
    minor = OLDEST_GLIBC_MINOR
    with binary.open("rb") as file:
        elf = ELFFile(file)
        if elf["e_machine"] != f"EM_{cpu.upper()}":
            raise ValueError(f"its processor is {elf['e_machine']}")
        for segment in elf.iter_segments():
            if isinstance(segment, DynamicSegment):
                libraries += [tag.needed for tag in segment.iter_tags("DT_NEEDED")]  # type: ignore[attr-defined]
        section = elf.get_section_by_name(".gnu.version_r")
        if isinstance(section, GNUVerNeedSection):
            for name in (need.name for _, needs in section.iter_versions() for need in needs):
                if match := re.match(r"GLIBC_2\.(\d+)", name):
                    minor = max(minor, int(match[1]))
                elif name.startswith("GLIBC_"):
                    raise ValueError(f"it needs {name}, which names no version of glibc")
    return libraries, minor


def macos_tag(binary: Path, cpu: str) -> str:
    [image] = MachO(str(binary), allow_unknown_load_commands=True).headers
    if CPU_TYPE_NAMES[image.header.cputype].lower() != cpu:
        raise ValueError(f"its processor is {CPU_TYPE_NAMES[image.header.cputype]}")
    for load, command, _ in image.commands:
        if load.cmd in (LC_BUILD_VERSION, LC_VERSION_MIN_MACOSX):
            version = command.minos if load.cmd == LC_BUILD_VERSION else command.version
            major, minor = divmod(version >> 8, 256)
            # From macOS 11 on, pip accepts only whole major versions.
            if major >= 11 and minor > 0:
                return f"macosx_{major + 1}_0_{cpu}"
            return f"macosx_{major}_{minor}_{cpu}"
    raise ValueError("it names no minimum version of macOS")
