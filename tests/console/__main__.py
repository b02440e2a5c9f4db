"""Tests the web console in Chromium, against a real three-node cluster. Run it with scripts/soak-parts/page-test.

Every function `test_*(page, cluster)` of every module `test_*.py` is a test. The tests share one cluster, which has the
data of seed.py, so a test writes below a prefix of its own. Each test starts with a new tab, 1,440 pixels wide, and
fails if the console throws an exception or violates its content security policy.
"""

import argparse
import contextlib
import importlib
import signal
import sys
import tempfile
import time
import traceback
from pathlib import Path

from browser import Page, start_browser
from capture import capture
from cluster import Cluster
from proxy import Proxy
from seed import seed


def find_tests(words):
    for path in sorted(Path(__file__).parent.glob("test_*.py")):
        for name, test in vars(importlib.import_module(path.stem)).items():
            full_name = f"{path.stem.removeprefix('test_')}.{name.removeprefix('test_')}"
            if name.startswith("test_") and (not words or any(word in full_name for word in words)):
                yield full_name, test


def run(name, test, page, cluster):
    """Runs one test, and returns whether it passed."""
    begun = time.monotonic()
    try:
        page.reset()
        test(page, cluster)
        errors = page.script_errors()
        assert not errors, errors
    except Exception:
        print(f"FAILED {name}\n{traceback.format_exc()}", flush=True)
        with contextlib.suppress(Exception):
            print(page.text("body")[:1500], page.script_errors(), sep="\n", flush=True)
            page.picture(f"failed-{name}")
        return False
    print(f"ok     {name} ({time.monotonic() - begun:.1f} s)", flush=True)
    return True


def main():
    parser = argparse.ArgumentParser(prog="scripts/soak-parts/page-test", description=__doc__)
    parser.add_argument("program", help="the lograft binary")
    parser.add_argument("--only", action="append", metavar="WORD", help="run the tests whose module.name contains WORD")
    parser.add_argument("--pictures", type=Path, metavar="DIR", help="save screenshots in DIR")
    parser.add_argument("--ui", type=Path, metavar="DIR", help="serve the console from DIR instead of the binary")
    parser.add_argument("--base-port", type=int, default=23790, metavar="P", help="use the ports P to P+9")
    parser.add_argument("--capture", action="store_true", help="take the screenshots of the documentation instead")
    given = parser.parse_args()
    tests = [("capture", capture)] if given.capture else list(find_tests(given.only))
    for word in given.only or [""]:
        if not list(find_tests([word])):
            parser.error(f"no test matches --only {word}")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    with tempfile.TemporaryDirectory() as directory, contextlib.ExitStack() as stack:
        cluster = stack.enter_context(Cluster(given.program, Path(directory), given.base_port))
        proxy = stack.enter_context(Proxy(cluster, Path(directory), given.base_port + 6, given.ui))
        seed(cluster)
        page = Page(stack.enter_context(start_browser()), proxy, given.pictures)
        failed = [name for name, test in tests if not run(name, test, page, cluster)]
    print(f"{len(tests) - len(failed)} of {len(tests)} tests passed")
    return 1 if failed else 0


sys.exit(main())
