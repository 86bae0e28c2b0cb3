"""Puts a ready binary into the wheel, whose platform tag says what that binary needs. ./build runs this."""

import os
import re
import shutil
from pathlib import Path
from typing import Any

from elftools.elf.dynamic import DynamicSegment
from elftools.elf.elffile import ELFFile
from elftools.elf.gnuversions import GNUVerNeedSection
from hatchling.builders.hooks.plugin.interface import BuildHookInterface
from macholib.mach_o import CPU_TYPE_NAMES, LC_BUILD_VERSION, LC_VERSION_MIN_MACOSX
from macholib.MachO import MachO

# The first version that pip knows for both processors.
OLDEST_GLIBC_MINOR = 17
SYSTEM_LIBRARY = re.compile(r"(lib(c|m|dl|rt|util|pthread|gcc_s)|ld-linux[\w-]*)\.so\.\d")


class BinaryHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        target = os.environ["SHOAL_WHEEL_TARGET"]
        binary = Path(os.environ["SHOAL_WHEEL_BINARY"])
        try:
            platform = platform_tag(target, binary, os.environ["SHOAL_WHEEL_TARGETS"].split())
        except Exception as error:
            raise SystemExit(f"build: cannot pack {binary} for {target}: {error}") from error
        copy = Path(self.root, "shoal.exe" if "windows" in target else "shoal")
        shutil.copyfile(binary, copy)
        copy.chmod(0o755)
        build_data["force_include"][str(copy)] = f"shoal_cache/bin/{copy.name}"
        build_data["tag"] = f"py3-none-{platform}"
        build_data["pure_python"] = False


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
