//! Prints the list of lessons, and a lesson's task, hints, solution and explanation.

use std::env;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use skiff_util::advice::{DOCKER_SOCKET, LEARN_DIR, as_root, needs_sudo, program, quote};
use skiff_util::console::Style::{self, Bold, Plain};

use crate::learn::args::DEFAULT_DIR;
use crate::learn::catalog;
use crate::learn::lesson::{Lesson, SOLUTION_SCRIPT};
use crate::learn::progress::{Outcome, Progress};
use crate::learn::runner::LessonRunner;

/// Prints the list of the built-in lessons, or of the lessons in `folder`.
pub(crate) fn print_lesson_list(folder: Option<&Path>, progress: &Progress) -> anyhow::Result<()> {
    let mut rows = Vec::new();
    let mut broken = Vec::new();
    if let Some(folder) = folder {
        for folder in catalog::lesson_folders_in(folder)? {
            match catalog::read_lesson(&folder) {
                Ok(lesson) => rows.push((folder.display().to_string(), lesson)),
                Err(error) => broken.push(format!("{error:#}")),
            }
        }
    } else {
        let numbered = (1..).zip(catalog::built_in_lessons()?);
        rows.extend(
            numbered.map(|(number, lesson)| (format!("{number:2}  {}", lesson.id), lesson)),
        );
    }
    let width = rows.iter().map(|(name, _)| name.chars().count()).max().unwrap_or(0);
    let running = progress.running.as_ref().map(|attempt| &attempt.id);
    let mut chapter = "";
    for (name, lesson) in &rows {
        if lesson.settings.chapter != chapter {
            chapter = &lesson.settings.chapter;
            say_styled(&[(Bold, chapter)]);
        }
        let state = match progress.finished.get(&lesson.id) {
            Some(Outcome::Solved) => "  [solved]",
            Some(Outcome::Shown) => "  [solution applied]",
            None => "",
        };
        say!("  {name:width$}  {}{state}", lesson.title);
    }
    match running {
        Some(id) => say!("\nRunning: {id}. `skiff learn task` shows its task."),
        None => say!("\nBegin a lesson with `skiff learn start NAME`."),
    }
    anyhow::ensure!(broken.is_empty(), "{}", broken.join("\n"));
    Ok(())
}

/// Prints a lesson's task. Also explains how to reach the lesson's lab, unless the user's shell
/// already uses that lab.
pub(crate) fn print_task_and_next_steps(lesson: &Lesson, runner: &LessonRunner) {
    print_task(lesson, runner);
    let mut variables =
        vec![("KUBECONFIG", runner.kubeconfig_path()), ("SKIFF_LAB_DIR", runner.lab_dir())];
    if runner.dir != Path::new(DEFAULT_DIR) {
        variables.push(("SKIFF_LEARN_DIR", runner.dir.clone()));
    }
    let shell_uses_lab =
        variables.iter().all(|(name, path)| env::var_os(name).is_some_and(|value| value == *path));
    if !shell_uses_lab {
        let words = variables.iter().map(|(name, path)| format!("{name}={}", quote(path)));
        let advice =
            "Open a shell for the lesson first; your current shell does not use the lesson's lab";
        say_styled(&[(Plain, "\n"), (Bold, advice), (Plain, "\n")]);
        let dir = LEARN_DIR.with(&runner.dir);
        let socket = DOCKER_SOCKET.with(&runner.docker_socket);
        say!("    {} learn shell{dir}{socket}", as_root(&program("skiff")));
        say!("\nOr, in {} shell:\n", if needs_sudo() { "a root" } else { "this" });
        say!("    export {}", Vec::from_iter(words).join(" "));
    }
    say!(
        "\n`skiff learn check` checks your work. Other commands: hint, solution, task, reset, \
         stop."
    );
}

pub(crate) fn print_task(lesson: &Lesson, runner: &LessonRunner) {
    say_styled(&[(Bold, &lesson.title), (Plain, "\n")]);
    print_markdown(&lesson.task, lesson, runner);
}

/// Prints the first `count` hints.
pub(crate) fn print_hints(lesson: &Lesson, count: usize, runner: &LessonRunner) {
    for (number, hint) in (1..=count).zip(&lesson.hints) {
        say_styled(&[(Bold, &format!("Hint {number} of {}", lesson.hints.len()))]);
        print_markdown(hint, lesson, runner);
        say!();
    }
    if count == lesson.hints.len() {
        say!("There are no more hints. `skiff learn solution` shows a solution.");
    }
}

/// Prints a lesson's solution in a form that the learner can paste into a shell.
pub(crate) fn print_solution(lesson: &Lesson, runner: &LessonRunner) {
    let script = lesson.file_text(SOLUTION_SCRIPT);
    let without_shebang = match script.split_once('\n') {
        Some((first_line, rest)) if first_line.starts_with("#!") => rest,
        _ => script,
    };
    if script.contains("$FILES") || script.contains("${FILES}") {
        say!("FILES={}", quote(runner.learner_files_dir(lesson)));
    }
    say!("{}", without_shebang.trim());
}

pub(crate) fn print_solved_summary(lesson: &Lesson, next: Option<&Lesson>, runner: &LessonRunner) {
    say_styled(&[(Bold, &format!("Solved: {}", lesson.title)), (Plain, "\n")]);
    print_markdown(&lesson.explanation, lesson, runner);
    if let Some(source) = &lesson.settings.source {
        say_styled(&[(Plain, "\nThe function that did the work: "), (Bold, source)]);
        if catalog::embedded_function_code(source).is_some() {
            say!("`skiff learn source` shows its code.");
        }
    }
    let next = next.map(|next| format!("`skiff learn start {}` starts the next lesson. ", next.id));
    say!("\n{}`skiff learn stop` removes the lab.", next.unwrap_or_default());
    say!("Leaving a lesson erases its volumes.");
}

pub(crate) fn print_source_code(lesson: &Lesson) -> anyhow::Result<()> {
    let source = lesson
        .settings
        .source
        .as_ref()
        .context("cannot show any source code, because this lesson names no function")?;
    let code = catalog::embedded_function_code(source)
        .unwrap_or("The function's code is in Skiff's repository.");
    say_styled(&[(Bold, source)]);
    say!("\n{code}");
    Ok(())
}

/// Reports an unknown subcommand. If the words are a lesson's name, the message suggests `start`.
pub(crate) fn report_unknown_command(words: &str) -> ExitCode {
    let suggestion =
        catalog::find_lesson(words).map_or("--help".to_owned(), |_| format!("start {words}"));
    let advice = skiff_util::advice::complete(&format!("try `skiff learn {suggestion}`"));
    eprintln!("skiff: error: `skiff learn` has no command {words:?}; {advice}");
    ExitCode::from(2)
}

/// Prints Markdown text without the `##` of headings and without the fences around code blocks.
fn print_markdown(text: &str, lesson: &Lesson, runner: &LessonRunner) {
    let mut is_code = false;
    for line in
        text.trim_matches('\n').replace("$FILES", &quote(runner.learner_files_dir(lesson))).lines()
    {
        if line.trim_start().starts_with("```") {
            is_code = !is_code;
        } else if line.starts_with("##") && !is_code {
            say_styled(&[(Bold, line.trim_start_matches(['#', ' ']))]);
        } else {
            say!("{line}");
        }
    }
}

/// Prints a line like `say!`, but gives each piece of the line its own style.
pub(crate) fn say_styled(pieces: &[(Style, &str)]) {
    let complete = |text| rewrite_skiff_learn_commands_in_text(text, skiff_util::advice::complete);
    let texts = Vec::from_iter(pieces.iter().map(|(_, text)| complete(text)));
    let pieces = pieces.iter().zip(&texts).map(|((style, _), text)| (*style, text.as_str()));
    let _ = skiff_util::console::print_styled(&Vec::from_iter(pieces));
}

/// Applies `complete` to each `skiff learn` command in backticks in a text. Other commands in a
/// lesson are left unchanged, because they may be meant to run in a pod.
pub(crate) fn rewrite_skiff_learn_commands_in_text(
    text: &str,
    complete: impl Fn(&str) -> String,
) -> String {
    let mut completed = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("`skiff learn")
        && let Some((arguments, after)) = after.split_once('`')
    {
        completed.push_str(before);
        completed.push_str(&complete(&format!("`skiff learn{arguments}`")));
        rest = after;
    }
    completed + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_commands_of_learn_are_completed() {
        let text = "`apt-get update`, `skiff learn check`, `mv a b`, `skiff learn";
        let expected = "`apt-get update`, `SKIFF LEARN CHECK`, `mv a b`, `skiff learn";
        assert_eq!(rewrite_skiff_learn_commands_in_text(text, str::to_uppercase), expected);
    }
}
