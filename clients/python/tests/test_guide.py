"""Runs and type-checks the Python examples in the documentation.

The blocks of a page form one program. Its `# prints:` comments are its expected output.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import lograft

ROOT = Path(__file__).resolve().parents[3]
GUIDE = ROOT / "docs/guide/python.md"
RECIPES = ROOT / "docs/guide/leases-and-locks.md"
PAGES = [
    GUIDE,
    RECIPES,
    ROOT / "docs/guide/service-discovery.md",
    ROOT / "docs/guide/settings.md",
    ROOT / "clients/python/README.md",
]


def extract(page: Path, directory: Path) -> Path:
    """Writes the page's program to a file, with the same line numbers."""
    lines = []
    is_python = False
    for line in page.read_text(encoding="utf-8").splitlines():
        if line.startswith("```"):
            is_python = line == "```python"
            line = ""
        lines.append(line if is_python else "")
    assert any(lines), f"{page} has no examples"

    program = directory / f"{page.stem.replace('-', '_')}_md.py"
    program.write_text("\n".join(lines), encoding="utf-8")
    return program


def run_python(directory: Path, *arguments: str | Path) -> str:
    """Returns the output of an interpreter, which must succeed without warnings."""
    result = subprocess.run(
        [sys.executable, *arguments], cwd=directory, capture_output=True, text=True, timeout=120
    )
    assert result.returncode == 0 and not result.stderr, result.stdout + result.stderr
    return result.stdout


@pytest.mark.usefixtures("lograft_cluster")
@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_the_examples_print_what_the_page_says(page: Path, tmp_path: Path) -> None:
    expected = re.findall(r"# prints: (.*)", page.read_text(encoding="utf-8"))
    assert run_python(tmp_path, extract(page, tmp_path)).splitlines() == expected


@pytest.mark.usefixtures("lograft_cluster")
def test_the_example_of_a_test_passes(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", "pytest", extract(GUIDE, tmp_path))


def test_the_examples_pass_the_type_checker(tmp_path: Path) -> None:
    run_python(tmp_path, "-m", "mypy", "--strict", *(extract(page, tmp_path) for page in PAGES))


def test_the_guide_lists_every_exception() -> None:
    listed = re.findall(r"`(\w+Error)`(?:,| \|)", GUIDE.read_text(encoding="utf-8"))
    assert set(listed) == {name for name in lograft.__all__ if name.endswith("Error")} - {"Error"}
