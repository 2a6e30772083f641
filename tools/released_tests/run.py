"""Run the previous release's own quick tests against today's source: `make test-released`.

A change that breaks programs passes `make test` if it also changes their tests. So this tool runs the released version
of each test file that has since been changed, moved or deleted; `.ci/run` runs the others. Arguments name other files
or folders of the release instead. Each failure needs a line in tests/released/excused.txt.
"""

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path, PurePosixPath

import pytest

ROOT = Path(__file__).parents[2]
TREE = ROOT / "build" / "released-tests"
EXCUSED = "tests/released/excused.txt"
KINDS = ("internal", "wording", "lifted-refusal", "wrong-result")


def main(named: list[str]) -> int:
    """Run the tests, print the verdict, and return the exit status."""
    excused = parse_excuses((ROOT / EXCUSED).read_text(encoding="utf-8"))
    version, commit = previous_release()
    changes = changes_since(commit)
    selected = [path.rstrip("/") for path in named] or changed_tests(changes)
    print(f"Running {len(selected)} test files or folders of {version} ({commit}) against today's source", flush=True)
    unpack(commit)
    failed = run_tests(selected, moved_modules(changes), excused)
    if named:
        excused = {test for test in excused if test.startswith(tuple(selected))}
    problems = judge(failed, excused)
    print("\n".join(problems) or f"No break of {version} was found. {EXCUSED} excuses {len(failed)} failures.")
    return 1 if problems else 0


def previous_release() -> tuple[str, str]:
    """Return the version and the commit of the newest release in the manual's table."""
    page = (ROOT / "docs/reference/compatibility.md").read_text(encoding="utf-8")
    version, commit = re.findall(r"^\| ([\d.]+), commit `(\w+)`", page, flags=re.MULTILINE)[0]
    return version, commit


def changes_since(commit: str) -> dict[str, str]:
    """Return the files of a commit that differ in the working tree, each with its last known path."""
    lines = git("diff", "--find-renames", "--name-status", "--diff-filter=MDR", commit).decode().splitlines()
    return {fields[1]: fields[-1] for fields in (line.split("\t") for line in lines)}


def changed_tests(changes: dict[str, str]) -> list[str]:
    """Return the changed test files, by their paths in the release."""
    return [path for path in changes if path.startswith("tests/") and PurePosixPath(path).match("test_*.py")]


def moved_modules(changes: dict[str, str]) -> dict[str, str]:
    """Return the new names of moved private modules. A public module must keep its old name without this tool."""

    def dotted(path: str) -> str:
        return path.removeprefix("src/").removesuffix(".py").replace("/", ".")

    return {
        dotted(old): dotted(new)
        for old, new in changes.items()
        if old != new and re.fullmatch(r"src/.*/_.*\.py", old) and not old.endswith("__init__.py")
    }


def unpack(commit: str) -> None:
    """Write the files of a commit to `TREE`, with a link to today's source in place of its own."""
    shutil.rmtree(TREE, ignore_errors=True)
    TREE.mkdir(parents=True)
    subprocess.run(["tar", "-x", "-C", TREE], input=git("archive", commit, ".", ":!src"), check=True)
    (TREE / "src").symlink_to(ROOT / "src")


def run_tests(selected: list[str], moved: dict[str, str], excused: set[str]) -> set[str]:
    """Run the selected quick tests in `TREE`. Return the ids of failed tests, and of files that can't be imported."""
    if missing := [path for path in selected if not (TREE / path).exists()]:
        sys.exit(f"The release has no {missing[0]}: name one of its test files or folders")
    shutil.copy(Path(__file__).with_name("released_plugin.py"), TREE)
    plan = {"selected": selected, "moved": moved, "excused": sorted(excused)}
    (TREE / "plan.json").write_text(json.dumps(plan), encoding="utf-8")
    command = [sys.executable, "-m", "pytest", "-p", "released_plugin", "-m", "not long", "-q", "--tb=no", "-rN"]
    command += ["--continue-on-collection-errors", "-n", "4", "--dist", "loadgroup"]
    status = subprocess.run(command, cwd=TREE, check=False).returncode
    if status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED):
        return set()
    failures = TREE / ".pytest_cache/v/cache/lastfailed"
    if status != pytest.ExitCode.TESTS_FAILED or not failures.exists():
        sys.exit(f"pytest ended with status {status} before it had run the release's tests: see its output above")
    return set(json.loads(failures.read_text(encoding="utf-8")))


def parse_excuses(text: str) -> set[str]:
    """Return the tests that the list excuses. Exit at a line without a valid kind or a reason."""
    tests = set()
    for number, line in enumerate(text.splitlines(), start=1):
        if line.strip() and not line.startswith("#"):
            match = re.fullmatch(r"(\S+) (tests/.+?) # \S.*", line)
            if match is None or match[1] not in KINDS:
                sys.exit(f"{EXCUSED}:{number}: write `KIND TEST # reason`, where KIND is one of {', '.join(KINDS)}")
            tests.add(match[2])
    return tests


def judge(failed: set[str], excused: set[str]) -> list[str]:
    """Return a message for each failure without an excuse, and for each unused excuse, which could hide a break."""
    names = {test: {test, test.partition("[")[0]} for test in sorted(failed)}
    breaks = [test for test in names if not names[test] & excused]
    unused = sorted(excused.difference(*names.values()))
    return [
        *(f"BREAK {test}: restore its behaviour, unless a kind in {EXCUSED} applies" for test in breaks),
        *(f"UNUSED {test}: it didn't fail, so delete its line in {EXCUSED}" for test in unused),
    ]


def git(*arguments: str) -> bytes:
    """Return the output of a git command, or exit if it fails."""
    done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, check=False)
    if done.returncode:
        sys.exit("The release's tests come from git's history: use a full clone, or run `git fetch --unshallow`")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
