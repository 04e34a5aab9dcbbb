"""The dashboard in a real browser, with the actions of a user. Elements are named by CSS selectors."""

import os
import shutil
import socket
from urllib.parse import parse_qsl, urlencode, urlsplit

from selenium import webdriver
from selenium.common.exceptions import (
    ElementClickInterceptedException,
    ElementNotInteractableException,
    NoAlertPresentException,
    NoSuchElementException,
    StaleElementReferenceException,
)
from selenium.webdriver import ActionChains, Keys
from selenium.webdriver.common.by import By

from harness.settings import PATIENCE, TARGET, path_from
from harness.waiting import TimedOut, eventually

# The directory for screenshots and the labs.
RESULTS = path_from("RESULTS", TARGET / "dashboard")

# The page redraws itself at any time, so these errors only mean "not yet".
NOT_YET = (
    ElementClickInterceptedException,
    ElementNotInteractableException,
    NoAlertPresentException,
    NoSuchElementException,
    StaleElementReferenceException,
)
# Both browsers send requests for other hosts to this socket, which never listens. They use no proxy for 127.0.0.1.
DEAD_SOCKET = socket.socket()
DEAD_SOCKET.bind(("127.0.0.1", 0))
DEAD_PROXY = DEAD_SOCKET.getsockname()
VISIBLE_TEXTS = """return [...document.querySelectorAll(arguments[0])]
    .filter((element) => element.checkVisibility())
    .map((element) => element.matches("input, textarea, select") ? element.value : element.innerText ?? element.textContent)"""
IS_ANSWERED = """return import("./link.js").then(async ({ isWaiting }) => {
    // An answer can lead to the next request, so look during several frames.
    for (let frame = 0; frame < 5; frame++) {
        await new Promise(requestAnimationFrame);
        if (isWaiting()) return false;
    }
    return true;
})"""


def program(name):
    path = shutil.which(name)
    assert path, f"{name} is not in PATH; install it"
    return path


def start_chromium():
    options = webdriver.ChromeOptions()
    options.binary_location = program("chromium")
    for flag in ["--headless", "--no-sandbox", "--disable-gpu", "--disable-background-networking"]:
        options.add_argument(flag)
    options.add_argument("--proxy-server={}:{}".format(*DEAD_PROXY))
    return webdriver.Chrome(with_common_options(options), webdriver.ChromeService(program("chromedriver")))


def start_firefox():
    options = webdriver.FirefoxOptions()
    options.binary_location = program("firefox-esr")
    options.add_argument("-headless")
    options.set_preference("network.proxy.type", 1)
    options.set_preference("network.proxy.failover_direct", False)
    options.set_preference("network.proxy.allow_bypass", False)
    for scheme in ["http", "ssl"]:
        options.set_preference(f"network.proxy.{scheme}", DEAD_PROXY[0])
        options.set_preference(f"network.proxy.{scheme}_port", DEAD_PROXY[1])
    return webdriver.Firefox(with_common_options(options), webdriver.FirefoxService(program("geckodriver")))


def with_common_options(options):
    options.enable_bidi = True
    # The tests answer the browser's questions themselves, also the question before a reload.
    options.set_capability("unhandledPromptBehavior", {"default": "ignore", "beforeUnload": "ignore"})
    return options


class Page:
    def __init__(self, browser_name):
        # Selenium must not report statistics.
        os.environ["SE_AVOID_STATS"] = "true"
        self.driver = {"chromium": start_chromium, "firefox": start_firefox}[browser_name]()
        self.script_errors = []
        self.driver.script.add_javascript_error_handler(lambda entry: self.script_errors.append(entry.text))
        self.resize(1280, 800)

    def open(self, address, **route):
        """Loads the dashboard. `route` sets parts of its address, such as `view="Pod"` or `open="Pod/NAMESPACE/NAME"`."""
        parts = urlsplit(address)
        self.driver.get(parts._replace(fragment=urlencode(dict(parse_qsl(parts.fragment)) | route)).geturl())

    def open_object(self, account, kind, name, tab="", address=None, **route):
        """Opens the panel of an object in the account's namespace. Without an `address`, it starts a dashboard."""
        self.open(address or account.start_dashboard(), open=f"{kind}/{account.namespace}/{name}", tab=tab, **route)

    def reload(self):
        """Starts a reload. Selenium's own reload would wait for the answer to the browser's question."""
        self.run("setTimeout(() => location.reload())")

    def resize(self, width, height):
        viewport = {"width": width, "height": height}
        self.driver.browsing_context.set_viewport(context=self.driver.current_window_handle, viewport=viewport)

    def run(self, script, *arguments):
        return self.driver.execute_script(script, *arguments)

    def texts(self, selector):
        """Returns the text or value of each visible element that matches."""
        return self.run(VISIBLE_TEXTS, selector)

    def until(self, check, what, seconds=PATIENCE):
        try:
            return eventually(what, check, seconds=seconds, tolerates=NOT_YET)
        except TimedOut as timeout:
            timeout.add_note(f"The page shows {self.texts('#link, main, aside, #slow')}")
            raise

    def see(self, selector, text="", seconds=PATIENCE):
        """Waits for a visible element that contains `text`."""
        self.until(lambda: any(text in shown for shown in self.texts(selector)), f"{text!r} in {selector}", seconds)

    def see_no(self, selector, text="", seconds=PATIENCE):
        """Waits until no visible element contains `text`."""
        self.until(lambda: all(text not in shown for shown in self.texts(selector)), f"no {text!r} in {selector}", seconds)

    def errors(self):
        """Returns the error messages that the page shows, apart from the banner."""
        return [text for text in self.texts("[role=alert]") if text]

    def is_dimmed(self, selector):
        return float(self.find(selector).value_of_css_property("opacity")) < 1

    def until_answered(self):
        """Waits until each request of the page has its answer, and the page has drawn the answers."""
        self.until(lambda: self.run(IS_ANSWERED), "the answers to all requests")

    def find(self, selector):
        return self.driver.find_element(By.CSS_SELECTOR, selector)

    def click(self, selector):
        self.until(lambda: self.find(selector).click() or True, f"a click on {selector}")

    def fill(self, selector, text):
        """Replaces the content of a field, as pasting does."""
        self.until(lambda: self.find(selector).send_keys(Keys.CONTROL, "a") or True, f"the field {selector}")
        self.run("document.execCommand(arguments[0] ? 'insertText' : 'delete', false, arguments[0])", text)

    def type(self, *keys):
        """Types into the element that has the focus."""
        ActionChains(self.driver, duration=0).send_keys(*keys).perform()

    def press(self, modifier, key):
        ActionChains(self.driver, duration=0).key_down(modifier).send_keys(key).key_up(modifier).perform()

    def answer(self, *, yes):
        """Waits for a question of the browser, answers it, and returns its text."""
        question = eventually("a question", lambda: self.driver.switch_to.alert, tolerates=NOT_YET)
        text = question.text
        (question.accept if yes else question.dismiss)()
        return text
