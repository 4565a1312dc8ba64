"""Runs every case of the tests that belong to the changed files, for `make test-changed`.

    python -m tests.support.changed BASE [PYTEST ARGUMENTS]

The changed files are those that differ from the last commit in common with BASE, and the untracked ones. An empty BASE
means the upstream branch, or else main. tests/README.md lists the rules.
"""

import functools
import re
import subprocess
import sys
from pathlib import Path

from tests.support.pages import PAGES, ROOT, read_blocks

STAGES = tuple(f"ptcollect/{name}/" for name in ("codecs", "kernels", "recipes", "reducers", "stages", "transforms"))
ENGINE = tuple(f"ptcollect/{name}" for name in ("engine/dispatch", "engine/distributed/", "engine/call/"))
SHARED_BY_STAGES = "ptcollect/stages/"
"""The code through which every stage reaches the engine. It gets the tests of both."""
COMMANDS = ("ptcollect/commands/", "ptcollect/launcher/", "ptcollect/__main__.py")
"""`import ptcollect` does not load these, so only the pages that show a command depend on them."""
OWN_TARGETS = {
    "tests/compilers": "test-compilers",
    "tests/cuda": "test-cuda",
    "tests/deepspeed_engine": "test-deepspeed",
    "tests/lora": "test-lora",
    "tests/ray_train": "test-ray",
    "tests/tools": "test-tools",
    "tests/triton_kernels": "test-triton test-machine-code",
}
"""The folders that need another environment, and the targets that run them."""
RECENT_COMMITS = 10
"""`pytest --ci` runs further cases for the files of so many commits."""


def list_changed_files(base, root=ROOT):
    def git(*arguments, check=True):
        result = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
        if check and result.returncode:
            sys.exit(f"git {' '.join(arguments)} failed. Name a commit with BASE=.\n{result.stderr}")
        return result.stdout

    has_upstream = git("rev-parse", "--verify", "--quiet", "@{upstream}", check=False)
    base = base or ("@{upstream}" if has_upstream else "main")
    start = git("merge-base", base, "HEAD").strip()
    names = git("diff", "-z", "--name-only", "--no-renames", start)
    names += git("ls-files", "-z", "--others", "--exclude-standard")
    return sorted(filter(None, names.split("\0")))


def list_recent_tests(root=ROOT):
    """Return the test files and folders under tests/ that belong to the last commits; none without a history.

    Uncommitted changes do not count, so that a commit always gets the same cases.
    """
    if not (root / ".git").exists():
        return set()
    # The first commit of a history, also of a shallow one, would list every file. A merge lists those of its branch.
    log = ["git", "-c", "log.showRoot=false", "log", f"-{RECENT_COMMITS}", "--first-parent", "-m"]
    command = [*log, "-z", "--name-only", "--format="]
    output = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False).stdout
    paths = set()
    for name in filter(None, output.split("\0")):
        if is_test(name):
            paths.add(name)
        if folder := find_folder(name):
            paths.add(folder)
        elif name.startswith("ptcollect/"):
            paths.add("tests/package")
    return {path.removeprefix("tests/") for path in paths}


def is_test(name):
    return Path(name).match("test_*.py")


def list_imports(text):
    """Return the dotted names that the Python source `text` imports, also in the programs that it holds as strings."""
    names = set(re.findall(r"import ([\w.]+)", text))
    for module, members in re.findall(r"from ([\w.]+) import (\([^)]*|.*)", text):
        names |= {module, *(f"{module}.{member}" for member in re.findall(r"\w+", members))}
    return names


@functools.cache
def read_references():
    """Return the imports and the quoted file names of each Python file under tests/."""
    references = {}
    for path in sorted((ROOT / "tests").rglob("*.py")):
        text = path.read_text(encoding="utf-8")
        references[path.relative_to(ROOT).as_posix()] = list_imports(text) | set(re.findall(r'"([\w./-]+)(?=")', text))
    references["tests/support/pages.py"] = set()  # it lists pages, but most of its users read only one
    return references


def find_users(name):
    """Return the Python files under tests/ that import the file `name`, or that have its name in a string."""
    is_plain_word = Path(name).name.islower() and not Path(name).suffix  # such as .ci/run
    names = {name} if is_plain_word else {name, Path(name).name}
    if name.endswith(".py"):
        names.add(name.removesuffix(".py").removesuffix("/__init__").removeprefix("examples/").replace("/", "."))
    if ROOT / name in PAGES:
        names.add("tests.support.pages.PAGES")
    return [user for user, references in read_references().items() if names & references]


def find_folder(name):
    """Return the deepest folder of tests that mirrors or contains the file `name`, or None."""
    path = Path("tests", name.removeprefix("ptcollect/").removeprefix("tests/"))
    folders = [folder for folder in path.parents[:-2] if any((ROOT / folder).rglob("test_*.py"))]
    return folders[0].as_posix() if folders else None


def find_tests_that_use(name):
    """Return the tests that use the file `name`, directly or through support files."""
    files = [name]
    for file in files:  # it grows
        files += [user for user in find_users(file) if user not in files]
    tests = list(filter(is_test, files[1:]))
    # One test finds these files by a pattern.
    has_checks = any(file.startswith("tests/integrations/check_") for file in files)
    return [*tests, "tests/integrations"] if has_checks else tests


def find_pages(name):
    """Return the pages whose programs run the package's file `name`."""
    pages = [page for page in PAGES if any("-m ptcollect" in block.text for block in read_blocks(page, "sh", "bash"))]
    if not name.startswith(COMMANDS):
        pages += [page for page in PAGES if read_blocks(page, "python", "py")]
    return [page.relative_to(ROOT).as_posix() for page in pages]


def find_package_tests(name):
    """Yield the tests of the package's file `name`, each with its reason."""
    yield find_folder(name) or "tests/package", "mirrors"
    if (ROOT / name).is_file() and b">>>" in (ROOT / name).read_bytes():
        yield name, "has the doctests of"
    if name.startswith(STAGES + ENGINE):
        yield "tests/laws", "checks the laws for"
        yield "tests/random_programs", "draws programs that use"
        yield "tests/adapters/test_ddp_reuse.py", "updates residuals in place through"
    if name.startswith((*ENGINE, SHARED_BY_STAGES)):
        yield "tests/timing", "reorders the events of"
        for path in ROOT.glob("tests/adapters/test_ddp*.py"):
            yield path.relative_to(ROOT).as_posix(), "runs backward passes through"
    if not name.startswith(COMMANDS):
        yield "tests/examples", "runs programs that use"
    for test in filter(is_test, find_users(name)):  # through support files, nearly every test uses some modules
        yield test, "uses"
    for page in find_pages(name):
        for test in find_tests_that_use(page):
            yield test, "checks a page whose programs use"


def find_tests(name):
    """Yield the test files and folders that belong to the file `name`, each with its reason."""
    path = Path(name)
    if name.startswith("ptcollect/"):
        yield from find_package_tests(name)
        return
    if path.name == "conftest.py":
        yield path.parent.as_posix(), "is configured by"
    elif is_test(name):
        yield name, "is"
    elif folder := find_folder(name):
        yield folder, "mirrors or contains"
    for test in find_tests_that_use(name):
        yield test, "uses"


def select_tests(changed):
    """Return the tests of the `changed` files with the first reason for each, without those inside another."""
    reasons = {}
    for name in changed:
        for test, reason in find_tests(name):
            reasons.setdefault(test, f"{reason} {name}")
    tests = [test for test in sorted(reasons) if (ROOT / test).exists()]
    folders = tuple(f"{test}/" for test in tests)
    return {test: reasons[test] for test in tests if not test.startswith(folders)}


def main(base, *arguments):
    changed = list_changed_files(base)
    print(f"Changed files: {len(changed)}")
    for name in changed:
        if not any(find_tests(name)):
            print(f"No test belongs to {name}.")
    tests = []
    for test, reason in select_tests(changed).items():
        if target := OWN_TARGETS.get("/".join(test.split("/")[:2])):
            print(f"Left to `make {target}`: {test} {reason}")
        else:
            print(f"Selected: {test} {reason}")
            tests.append(test)
    if not tests:  # pytest would run the whole suite
        return 0
    sys.stdout.flush()
    return subprocess.run([sys.executable, "-m", "pytest", *arguments, *tests], cwd=ROOT, check=False).returncode


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
