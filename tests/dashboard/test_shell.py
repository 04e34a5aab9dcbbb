"""The Shell tab, with the programs of real containers."""

import re
import secrets

import pytest
from selenium.webdriver import ActionChains, Keys

from .samples import BUSYBOX, SLEEP, TERMINAL_IMAGE, container, pod

# The rows that lie inside the terminal's visible area.
VISIBLE_ROWS = """const area = document.querySelector(".terminal .screen")?.getBoundingClientRect();
    const isVisible = ({top, bottom}) => top > area.top - 1 && bottom < Math.min(area.bottom, innerHeight) + 1;
    return [...document.querySelectorAll(".terminal .rows > div")]
        .filter((row) => isVisible(row.getBoundingClientRect()))
        .map((row) => row.textContent.trimEnd())"""
SPAN = """return [...document.querySelectorAll(".terminal .rows span")].findLast((span) => span.textContent === arguments[0])"""


def open_tab(page, admin):
    page.open_object(admin, "Pod", "web", "Shell", view="Pod")


def open_shell(page, admin, image=BUSYBOX):
    admin.apply(pod("web", container("main", SLEEP, image=image)))
    open_tab(page, admin)
    see_prompt(page)


def rows(page):
    return page.run(VISIBLE_ROWS)


def see_row(page, pattern):
    """Waits for a visible row that matches `pattern` as a whole, and returns the match."""
    return page.until(lambda: next(filter(None, (re.fullmatch(pattern, row) for row in rows(page))), None), pattern)


def see_prompt(page):
    page.until(lambda: "".join(rows(page)).endswith("#"), "a prompt")


def enter(page, line):
    page.type(line, Keys.ENTER)


def select(page, text, start=1):
    """Drags the mouse across the span with this text, from `start` pixels after its left edge."""
    span = page.until(lambda: page.run(SPAN, text), f"the span {text}")
    reach = int(span.rect["width"] / 2)
    mouse = ActionChains(page.driver, duration=50)
    mouse.move_to_element_with_offset(span, start - reach, 0).click_and_hold()
    mouse.move_to_element(span).move_to_element_with_offset(span, reach + 2, 0).release().perform()
    assert page.run("return getSelection().toString()").strip() == text


def copy(page, text):
    """Puts a text into the clipboard, through a temporary field."""
    page.run("document.querySelector('header').append(Object.assign(document.createElement('textarea'), {id: 'source'}))")
    page.fill("#source", text)
    page.press(Keys.CONTROL, "a")
    page.press(Keys.CONTROL, "c")
    page.run("document.querySelector('#source').remove()")


def see_fitting_size(page):
    """Waits until the shell knows the size that fits into the terminal. Returns the number of rows."""
    columns = page.run("""const screen = document.querySelector(".terminal .screen");
        return Math.floor(100 * screen.clientWidth / screen.querySelector(".ruler").getBoundingClientRect().width)""")
    # The output of an earlier call may still be on the screen.
    mark = secrets.token_hex(4)
    enter(page, f"clear; echo {mark} $(stty size)")
    height = int(see_row(page, rf"{mark} (\d+) {columns}")[1])
    assert height == len(rows(page))
    return height


@pytest.mark.main_path
def test_keys_reach_vi_after_a_selection(page, admin):
    open_shell(page, admin)
    enter(page, "vi /tmp/a.txt")
    see_row(page, "- /tmp/a.txt.*")
    page.type("ihello")
    select(page, "hello")
    page.press(Keys.CONTROL, "c")
    page.press(Keys.CONTROL, "v")

    select(page, "hellohello")
    page.type(" typed")
    select(page, "hellohello typed", start=-5)
    page.type(Keys.ESCAPE)
    see_row(page, "- /tmp/a.txt.*")
    enter(page, ":wq")
    see_prompt(page)
    assert admin.run("exec", "web", "--", "cat", "/tmp/a.txt") == "hellohello typed\n"

    page.press(Keys.SHIFT, Keys.TAB)
    assert not page.run("return document.querySelector('.terminal').contains(document.activeElement)")


@pytest.mark.main_path
def test_the_terminal_follows_the_window(page, admin):
    open_shell(page, admin, TERMINAL_IMAGE)
    first_height = see_fitting_size(page)
    enter(page, "seq 100 > /tmp/a.txt; vim.basic /tmp/a.txt")
    see_row(page, '"/tmp/a.txt".*')

    page.resize(1280, 480)
    page.until(lambda: len(rows(page)) < first_height and rows(page)[0] == "1", "the first line in a smaller terminal")
    page.type(":q")
    page.until(lambda: rows(page)[-1] == ":q", "the command in the last row")
    page.type(Keys.ENTER)
    see_prompt(page)
    assert see_fitting_size(page) < first_height

    page.resize(1920, 1080)
    page.until(lambda: len(rows(page)) > first_height, "a larger terminal")
    assert see_fitting_size(page) > first_height


def test_each_new_shell_has_a_size_at_its_first_command(page, admin):
    open_shell(page, admin)
    for restart in ["[value='New shell']", ".tabs [value=Shell]"] * 3:
        enter(page, "exit")
        page.see(".shell-ending", "The shell has ended.")
        page.click(restart)
        # The user does not wait for the prompt.
        enter(page, "echo size $(stty size)")
        see_row(page, r"size [1-9]\d+ [1-9]\d+")
        page.see_no(".shell-ending")


@pytest.mark.main_path
def test_bash_shows_colours_and_wide_characters_and_pastes_without_running(page, admin):
    open_shell(page, admin, TERMINAL_IMAGE)
    enter(page, r"printf '\e[31mred\e[m\n\u65e5\u672c|a\n1234|b\n'")
    see_row(page, r"1234\|b")
    assert page.run(SPAN, "red").value_of_css_property("color").startswith(("rgb(229, 83, 75", "rgba(229, 83, 75"))
    narrow = page.run(SPAN, "1234|b").rect
    assert page.run(SPAN, "|a").rect["x"] == pytest.approx(narrow["x"] + narrow["width"] * 4 / 6, abs=1)

    # Tab completes a name, and the arrow keys move within the command.
    page.type("echo é /etc/passw", Keys.TAB)
    see_row(page, ".*# echo é /etc/passwd")
    page.type(Keys.HOME, *[Keys.RIGHT] * 5, "caf", Keys.ENTER)
    see_row(page, "café /etc/passwd")

    copy(page, "echo 日本$((1+1))\necho two$((1+2))\n")
    page.click(".terminal")
    page.press(Keys.CONTROL, "v")
    see_row(page, r"echo two\$\(\(1\+2\)\)")
    assert "日本2" not in rows(page)
    page.type(Keys.ENTER)
    see_row(page, "日本2")
    see_row(page, "two3")


def test_less_top_and_a_flood_end_on_their_keys(page, admin):
    open_shell(page, admin, TERMINAL_IMAGE)
    enter(page, "seq 500 | less")
    see_row(page, ":")
    page.type(Keys.DOWN)
    page.until(lambda: rows(page)[0] == "2", "the second line at the top")
    enter(page, "/^400")
    page.until(lambda: rows(page)[0] == "400", "the match at the top")
    page.type("q")
    see_row(page, r".*# seq 500 \| less")

    enter(page, "top")
    see_row(page, r" +1 root .* sleep")
    assert rows(page)[0].startswith("top - ")
    page.type("q")
    see_prompt(page)

    enter(page, "yes")
    page.until(lambda: len(page.texts(".terminal .rows > div")) > 1000, "a full scrollback")
    page.press(Keys.CONTROL, "c")
    see_prompt(page)
    enter(page, "echo status $?")
    see_row(page, "status 130")


@pytest.mark.main_path
def test_the_page_asks_before_it_ends_a_shell(page, admin):
    open_shell(page, admin)
    enter(page, "work=unsaved")
    for way_out in ["aside .close", ".tabs [value=Summary]", "nav [value=Node]"]:
        page.click(way_out)
        assert "End the shell in container main?" in page.answer(yes=False)
    page.reload()
    page.answer(yes=False)

    page.click(".terminal")
    enter(page, "echo $work; sleep 777")
    see_row(page, "unsaved")
    page.click("aside .close")
    page.answer(yes=True)
    page.see_no("aside")
    page.until(lambda: "sleep 777" not in admin.run("exec", "web", "--", "ps"), "the end of the shell's program")


def test_the_shell_opens_in_the_default_container_and_explains_a_missing_sh(page, admin):
    bare = container("bare", f"rm /bin/sh; {SLEEP}")
    named = container("named", SLEEP, env=[{"name": "WHO", "value": "the default"}])
    admin.apply(pod("web", bare, named))
    admin.run("annotate", "pod/web", "kubectl.kubernetes.io/default-container=named")
    admin.run("wait", "pod/web", "--for=condition=Ready")
    open_tab(page, admin)
    see_prompt(page)
    enter(page, "echo $WHO")
    see_row(page, "the default")

    page.click("option[value=bare]")
    page.answer(yes=False)
    assert page.texts("[aria-label=Container]") == ["named"]
    page.click("option[value=bare]")
    page.answer(yes=True)
    page.see(".shell-ending", "The image of container bare has no sh.")


def test_the_shell_starts_with_its_container_and_ends_with_it(page, admin):
    admin.apply(pod("web", container("main", SLEEP), schedulingGates=[{"name": "example.org/wait"}]))
    open_tab(page, admin)
    page.see(".shell-ending", "container main is not running")
    admin.run("patch", "pod/web", "-p", '{"spec": {"schedulingGates": null}}')
    see_prompt(page)
    page.see_no(".shell-ending")

    enter(page, "echo last words")
    see_row(page, "last words")
    admin.run("delete", "pod/web")
    page.see(".shell-ending", "container has stopped")
    see_row(page, "last words")
    page.click("aside .close")
    page.see_no("aside")
