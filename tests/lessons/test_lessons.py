"""Runs the lessons with their solutions and their wrong answers. Each test gets a new lab.

A wrong answer is a script wrong/WHAT.sh of a lesson. The lesson's check must fail at the goal that the script names in
its line `# Refused by: TEXT`.

A wrong answer must wait until its change has taken effect. Otherwise its goal may fail only because the cluster has
not followed yet, which proves nothing.
"""

import re
import tempfile

import pytest

from harness.commands import attempt, uninterrupted
from harness.directories import scratch_directory
from harness.preparation import first_in_path, prepare, require_program, require_root
from harness.settings import PATIENCE, REPOSITORY, SKIFF, TARGET
from harness.waiting import NotYet, eventually

LESSONS = sorted(page.parent for page in REPOSITORY.glob("lessons/*/lesson.md"))
WRONG_ANSWERS = [
    pytest.param(lesson, script, id=f"{lesson.name}/{script.stem}")
    for lesson in LESSONS
    for script in sorted(lesson.glob("wrong/*.sh"))
]
each_lesson = pytest.mark.parametrize("lesson", LESSONS, ids=lambda lesson: lesson.name)


@each_lesson
def test_the_lesson_has_wrong_answers(lesson):
    assert list(lesson.glob("wrong/*.sh")), "add a plausible wrong answer as wrong/WHAT.sh"


@each_lesson
def test_solution(student, lesson):
    failed_goal, _ = student.check()
    assert failed_goal, "the check passes at the start"
    student.run_script(lesson / "solution.sh")

    def is_solved():
        failed_goal, report = student.check()
        if failed_goal:
            raise NotYet(f"\n{report}")
        return True

    eventually("the check to accept the solution", is_solved, pause=0.5)
    failed_goal, report = student.check()
    assert not failed_goal, f"the check passes once, and then refuses the same work:\n{report}"


@pytest.mark.parametrize(("lesson", "script"), WRONG_ANSWERS)
def test_wrong_answer(student, script):
    goal = re.search("^# Refused by: (.+)", script.read_text(), re.MULTILINE)
    assert goal, "the script has no line `# Refused by: TEXT`"
    student.run_script(script)

    def refusal():
        failed_goal, report = student.check()
        assert failed_goal, f"the check accepts this wrong answer:\n{report}"
        # An earlier goal may fail until the cluster has followed.
        if goal[1] not in failed_goal:
            raise NotYet(f"\n{report}")
        return report[report.index(failed_goal) :]

    print(eventually(f"the check to fail at {goal[1]!r}", refusal, pause=0.5))


@pytest.fixture(scope="module")
def prepared():
    require_root()
    require_program(SKIFF)
    prepare("scripts/fetch-helm")
    with first_in_path(TARGET / "helm"):
        yield


@pytest.fixture
def student(prepared, lesson):
    with scratch_directory("skiff-lesson-") as directory:
        student = Student(directory / "learn", lesson)
        try:
            student.must_learn("start", lesson)
            yield student
        finally:
            with uninterrupted():
                student.must_learn("stop")


class Student:
    """Uses `skiff learn` for one lesson, with a state directory of its own."""

    def __init__(self, state, lesson):
        self.state = state
        self.lesson = lesson

    def learn(self, *words):
        """Returns the exit code and the output of `skiff learn`."""
        # A job in the background would keep a pipe open, so the output goes to a file.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            command = [SKIFF, "learn", "--dir", self.state, *words]
            result = attempt(*command, timeout=10 * PATIENCE, stdout=output, stderr=output, start_new_session=True)
            output.seek(0)
            return result.code, output.read().rstrip()

    def must_learn(self, *words):
        code, output = self.learn(*words)
        assert code == 0, f"`skiff learn --dir {self.state} {words[0]}` fails after:\n{output}"

    def shell_arguments(self, script):
        """The arguments that run a script as `skiff learn` does, but after this tree's lib.sh."""
        first_line = script.read_text().partition("\n")[0]
        shell = "bash" if first_line.startswith("#!") and "bash" in first_line else "sh"
        files = self.state / "work" / self.lesson.name
        variables = [f"FILES={files}", f"KUBECONFIG={self.state}/run/kubeconfig"]
        command = f'cd "$SKIFF_LEARN_DIR/run/lesson"; . "{REPOSITORY}/lessons/lib.sh"; . "$0"'
        return ["shell", "--", "env", *variables, shell, "-ec", command, script]

    def run_script(self, script):
        self.must_learn(*self.shell_arguments(script))

    def check(self):
        """Returns the line of the goal that fails, or None, and the whole report."""
        code, report = self.learn(*self.shell_arguments(self.lesson / "check.sh"))
        failed_goal = re.search("^✗ .*", report, re.MULTILINE)
        assert code == (1 if failed_goal else 0), f"check.sh is broken; it exits with {code} after:\n{report}"
        return failed_goal and failed_goal[0], report
