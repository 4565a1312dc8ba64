"""Builds the optional C kernels and the long description. All other settings are in pyproject.toml."""

import copy
import re
import zlib
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

SOURCES = sorted(Path("ptcollect/kernels").glob("*.[ch]"))
CHECKSUM = zlib.crc32(b"".join(source.read_bytes() for source in SOURCES))
# The kernels must round as torch does, whatever CFLAGS ask for.
FLAGS = ["-O3", "-g0", "-fno-wrapv", "-fno-fast-math", "-fno-trapping-math", "-ffp-contract=off"]
MSVC_FLAGS = ["/O2", "/fp:precise", "/std:c11"]
# This file has a copy of its loops for each format. Unrolling them at -O3 doubles the compile time and gains no speed.
HOP = "ptcollect/kernels/hop.c"
HOP_FLAGS = [*FLAGS, "-O2", "-ftree-vectorize", "-falign-loops=32", "-fno-math-errno"]  # errno keeps sqrtf scalar


class BuildLibrary(build_ext):
    """Builds a plain shared library for ctypes instead of an extension module."""

    def get_ext_filename(self, fullname: str) -> str:
        return f"{Path(*fullname.split('.'))}.native.so"

    def get_export_symbols(self, ext: Extension) -> list[str]:
        return []

    def build_extension(self, ext: Extension) -> None:
        is_msvc = self.compiler.compiler_type == "msvc"
        others = copy.copy(ext)
        others.sources = [source for source in ext.sources if source != HOP]
        others.extra_compile_args = MSVC_FLAGS if is_msvc else FLAGS
        others.extra_objects = self.compiler.compile(
            [HOP], self.build_temp, macros=ext.define_macros, extra_postargs=MSVC_FLAGS if is_msvc else HOP_FLAGS
        )
        super().build_extension(others)


class BuildWheel(bdist_wheel):
    """One wheel serves every Python version of a platform."""

    def get_tag(self) -> tuple[str, str, str]:
        return "py3", "none", super().get_tag()[2]


def read_long_description() -> str:
    """Return README.md with its relative links and images as plain text, which a package index can show."""
    readme = Path("README.md").read_text(encoding="utf-8")
    return re.sub(r"!?\[([^\]]+)\]\((?!\w+:)([^)#]+)[^)]*\)", r"\1 (`\2`)", readme)


setup(
    long_description=read_long_description(),
    long_description_content_type="text/markdown",
    ext_modules=[
        Extension(
            "ptcollect.kernels.compiled",
            sources=[source.as_posix() for source in SOURCES if source.suffix == ".c"],
            depends=[source.as_posix() for source in SOURCES],
            define_macros=[("SOURCE_CHECKSUM", f"{CHECKSUM}u")],
            optional=True,
        )
    ],
    cmdclass={"build_ext": BuildLibrary, "bdist_wheel": BuildWheel},
)
