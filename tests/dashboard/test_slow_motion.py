"""Slow motion, as the teacher and the students see it."""

import pytest

from .samples import deployment, service

STEP = "#slow button[value=Step]"
IS_SPOTLIGHT_IN_VIEW = """
    const view = document.querySelector("main").getBoundingClientRect();
    return [...document.querySelectorAll(".spotlight")]
        .map((element) => element.getBoundingClientRect())
        .some((box) => box.top >= view.top && box.bottom <= view.bottom)"""
MAX_STEPS = 40


@pytest.fixture
def teacher(lab, admin):
    yield admin
    lab.lab("resume")


def take_step(page):
    """Returns the sentence that describes the step."""
    taken = len(page.texts(".slow-list button"))
    page.click(STEP)
    page.until(lambda: len(page.texts(".slow-list button")) > taken, "a new step")
    page.see_no(f"{STEP}[aria-busy]")
    return page.texts(".slow-list [aria-current]")[0]


@pytest.mark.main_path
def test_the_overview_keeps_the_object_of_each_step_in_view(teacher, page):
    # These Services push the Deployment and the nodes out of the window.
    teacher.apply("".join(service(f"filler-{number}", "none") for number in range(16)))
    page.open(teacher.start_dashboard())
    page.see(".card", "filler-15")
    page.click("nav [value=slow]")
    page.click("#slow .all")
    page.see("#slow .all", "Resume")
    teacher.apply(deployment("web"))

    sentences = []
    while not page.texts(".pod[data-state=Done]"):
        assert len(sentences) < MAX_STEPS, sentences
        sentence = take_step(page)
        # The clean-up of an earlier test may take steps too.
        if f"{teacher.namespace}/web" in sentence:
            sentences.append(sentence)
            page.until(lambda: page.run(IS_SPOTLIGHT_IN_VIEW), f"the object of {sentence!r} in view")
    assert any("scheduler binds" in sentence for sentence in sentences)

    page.click("#slow .all")
    page.see_no(".spotlight")


def test_step_looks_busy_until_it_has_an_answer(lab, teacher, page):
    lab.lab("pause", "scheduler")
    page.open(teacher.start_dashboard())
    page.see("#slow [role=status]", "0 waiting")
    # The server waits a moment for an action to arrive.
    page.click(STEP)
    page.see(f"{STEP}[aria-busy]")
    page.see("#slow [role=status]", "No action is waiting")
    page.see_no(f"{STEP}[aria-busy]")


def test_the_notice_of_a_student_follows_the_lab(lab, teacher, page, tmp_path):
    student = teacher.add_user("pupil", tmp_path, "pupil")
    page.open(student.start_dashboard())
    page.see(".card", "node-1")

    lab.lab("pause")
    page.see("#slow", "The lab is paused")
    assert page.texts(STEP) == []
    lab.lab("resume")
    page.see_no("#slow")
