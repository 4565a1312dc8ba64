"""Builds the optional C kernels and the long description. All other settings are in pyproject.toml."""

import re
import zlib
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.bdist_wheel import bdist_wheel
from setuptools.command.build_ext import build_ext

SOURCES = sorted(Path("ptcollect/kernels").glob("*.[ch]"))
CHECKSUM = zlib.crc32(b"".join(source.read_bytes() for source in SOURCES))


class BuildLibrary(build_ext):
    """Builds a plain shared library for ctypes instead of an extension module."""

    def get_ext_filename(self, fullname: str) -> str:
        return f"{Path(*fullname.split('.'))}.native.so"

    def get_export_symbols(self, ext: Extension) -> list[str]:
        return []

    def build_extension(self, ext: Extension) -> None:
        # The kernels must round as torch does, whatever CFLAGS ask for.
        flags = ["-O3", "-g0", "-fno-wrapv", "-fno-fast-math", "-fno-trapping-math", "-ffp-contract=off"]
        ext.extra_compile_args = ["/O2", "/fp:precise", "/std:c11"] if self.compiler.compiler_type == "msvc" else flags
        super().build_extension(ext)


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
