"""The console in Chromium."""

import contextlib
from pathlib import Path

from axe_core_python.selenium import Axe
from selenium import webdriver
from selenium.common.exceptions import ElementClickInterceptedException
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from .waiting import TIMEOUT, until

DESKTOP = (1440, 900)
PHONE = (390, 844)
HOSTILE = "<img src=x onerror=\"document.title='taken over'\">"


def start_browser():
    options = webdriver.ChromeOptions()
    for flag in ("--headless=new", "--no-sandbox", "--disable-dev-shm-usage", "--disable-gpu", "--hide-scrollbars"):
        options.add_argument(flag)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    browser = webdriver.Chrome(options=options, service=webdriver.ChromeService("/usr/bin/chromedriver"))
    browser.set_page_load_timeout(TIMEOUT)
    return browser


class Page:
    """The current tab. Selectors are CSS, and the methods wait for what they need."""

    def __init__(self, browser, proxy, pictures):
        self.browser = browser
        self.proxy = proxy
        self.pictures = pictures
        self.downloads = proxy.directory.parent / "downloads"

    def new_tab(self, kind="tab"):
        """Opens a tab, or a `window`, which leaves the others visible. Returns its handle."""
        self.browser.switch_to.new_window(kind)
        source = Path(__file__).with_name("intercept.js").read_text()
        self.browser.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": source})
        self.emulate()
        return self.browser.current_window_handle

    def reset(self):
        """Replaces all tabs with an empty one."""
        old = self.browser.window_handles
        self.new_tab()
        for handle in old:
            self.browser.execute_cdp_cmd("Target.closeTarget", {"targetId": handle})
        # Closing a tab ends the setting that was made through it.
        until("closed tabs", lambda: len(self.browser.window_handles) == 1)
        self.browser.execute_cdp_cmd(
            "Browser.setDownloadBehavior", {"behavior": "allow", "downloadPath": str(self.downloads)}
        )
        self.script_errors()

    def emulate(self, size=DESKTOP, scheme="light"):
        metrics = {"width": size[0], "height": size[1], "deviceScaleFactor": 1, "mobile": False}
        self.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        features = [{"name": "prefers-color-scheme", "value": scheme}]
        self.browser.execute_cdp_cmd("Emulation.setEmulatedMedia", {"features": features})

    def open(self, route="", node="n1", token=None):
        """Goes to a route such as `keys/app/limit`, without a reload if the console is open. Signs in with `token`."""
        self.browser.get(f"{self.proxy.console_url(node)}#/{route}")
        if token:
            self.type("#token", token + Keys.ENTER)
            self.find("#sign-out")

    def route(self):
        return self.script("return location.hash").removeprefix("#/")

    def script(self, source, *arguments):
        return self.browser.execute_script(source, *arguments)

    def settle(self):
        """Waits until the browser has drawn what is pending."""
        self.browser.execute_async_script("requestAnimationFrame(() => requestAnimationFrame(arguments[0]))")

    def all(self, selector):
        """The matching elements, without waiting."""
        return self.browser.find_elements(By.CSS_SELECTOR, selector)

    def find(self, selector):
        return until(selector, lambda: self.all(selector))[0]

    def texts(self, selector):
        """The rendered text of each matching element, without waiting."""
        return self.script("return [...document.querySelectorAll(arguments[0])].map((e) => e.innerText)", selector)

    def text(self, selector):
        return "\n".join(self.texts(selector))

    def wait_for_text(self, selector, words, limit=TIMEOUT):
        until(f"{words!r} in {selector}", lambda: words in self.text(selector), limit)

    def wait_until_gone(self, selector):
        until(f"no {selector}", lambda: not self.all(selector))

    def click(self, selector, text=None):
        """Clicks the first visible and enabled match; with `text`, the first with exactly this text or aria-label."""
        source = """const [selector, text] = arguments;
            return [...document.querySelectorAll(selector)].find((e) => e.checkVisibility() && !e.disabled
                && (text === null || e.innerText.trim() === text || e.ariaLabel === text))"""

        def attempt():
            with contextlib.suppress(ElementClickInterceptedException):
                if element := self.script(source, selector, text):
                    element.click()
                    return True

        until(f"a click on {selector} {text or ''}", attempt)

    def press(self, label):
        """Clicks the button or link with this label, in the open dialog if there is one."""
        self.click("dialog[open] :is(button, a), body:not(:has(dialog[open])) :is(button, a)", label)

    def type(self, selector, text):
        """Replaces the content of an input, with the keyboard."""
        self.find(selector).send_keys(Keys.CONTROL, "a", Keys.NULL, Keys.DELETE, text)

    def downloaded(self, pattern):
        """Waits for a nonempty download whose name matches a glob, and returns its path."""
        # Chromium creates an empty file with the final name before it moves the finished download there.
        is_complete = lambda path: path.suffix != ".crdownload" and path.stat().st_size > 0
        complete = lambda: list(filter(is_complete, self.downloads.glob(pattern)))
        return until(f"the download {pattern}", complete)[0]

    @contextlib.contextmanager
    def intercepting(self, **rule):
        self.script("intercept.rules.push(arguments[0])", rule)
        try:
            yield
        finally:
            source = """const keep = (rule) => rule.pattern !== arguments[0];
                intercept.rules = intercept.rules.filter(keep);
                for (const { rule, release } of intercept.held) if (!keep(rule)) release();
                intercept.held = intercept.held.filter(({ rule }) => keep(rule));"""
            self.script(source, rule["pattern"])
            self.settle()

    def holding(self, pattern):
        """Delays responses until the block ends. The regular expression is matched with `GET ../v1/tree?prefix=a%2F`."""
        return self.intercepting(pattern=pattern)

    def wait_until_held(self):
        until("a held response", lambda: self.script("return intercept.held.length"))

    def answering(self, pattern, body, status=200):
        """Answers the matching requests with this JSON, until the block ends."""
        return self.intercepting(pattern=pattern, body=body, status=status)

    def requests(self):
        """The requests since the page was loaded, in the form that `holding` matches."""
        return self.script("return intercept.requests")

    def script_errors(self):
        """Exceptions and violations of the content security policy since the last call."""
        lines = self.browser.get_log("browser")
        return [line["message"] for line in lines if line["level"] == "SEVERE" and line["source"] != "network"]

    def picture(self, name):
        """Saves a screenshot, if --pictures was given."""
        if self.pictures:
            self.pictures.mkdir(parents=True, exist_ok=True)
            self.settle()
            self.browser.save_screenshot(str(self.pictures / f"{name}.png"))

    def check_accessibility(self):
        violations = Axe().run(self.browser)["violations"]
        found = [
            (rule["id"], node["html"][:200], node["failureSummary"]) for rule in violations for node in rule["nodes"]
        ]
        assert not found, found[:5]

    def review(self, name):
        """Checks the page with axe and for overflow, light and dark, wide and narrow. Saves NAME-WIDTH-SCHEME.png."""
        for width, height in (DESKTOP, PHONE):
            for scheme in ("light", "dark"):
                self.emulate((width, height), scheme)
                self.settle()
                # The view scrolls within the window, so a taller window shows all of it.
                hidden = self.script(
                    "const view = document.getElementById('view'); return view.scrollHeight - view.clientHeight"
                )
                self.emulate((width, min(height + hidden, 3000)), scheme)
                self.picture(f"{name}-{width}-{scheme}")
                self.check_accessibility()
                for selector in ("html", "#view"):
                    excess = self.script(
                        "return arguments[0].scrollWidth - arguments[0].clientWidth", self.find(selector)
                    )
                    assert excess <= 0, f"{selector} is {excess} px too wide at {width} px"
        self.emulate()
