//! Formats the output of `skiff lab step` so that it fits on one screen. A step is one action of a
//! paused component. The output explains the step that has just run, and lists the actions that are
//! still waiting.

use skiff_diagnosis::slow::{Progress, SCHEDULER, Step};
use skiff_util::console::escape_controls;

use super::step_diff;

/// The width of the screen, in columns.
const SCREEN_WIDTH: usize = 80;
/// The height of the screen in lines, without the lines of the typed command and the next prompt.
const SCREEN_HEIGHT: usize = 22;
/// The maximum number of lines that `skiff lab step` uses to explain the latest action. The rest of
/// the screen lists the actions that come next.
const MAX_STEP_LINES: usize = 17;
/// The maximum number of lines for the `saw` section, which shows the state that a component
/// observed.
const MAX_SAW_LINES: usize = 6;
/// The maximum number of lines for a changed object's diff in `skiff lab step`.
const MAX_DIFF_LINES: usize = 9;
/// The width of the left column in the output of `skiff lab step`, including its indentation. This
/// column has the sections' labels, such as `rule` and `diff`.
const LABEL_WIDTH: usize = 9;

/// This constant and the next three are ANSI escape codes for text styles in a terminal.
const PLAIN: u8 = 0;
const BOLD: u8 = 1;
const RED: u8 = 31;
const GREEN: u8 = 32;

/// The options that control how `skiff lab step` prints its explanation of a component's action.
#[derive(Clone, Copy)]
pub(super) struct ActionPrintOptions {
    /// Whether all text is printed in full, without shortening or wrapping.
    pub(super) is_full: bool,
    /// Whether status updates and new objects get a short summary. Normally the summary is printed
    /// instead of the full diff. If `is_full` is true, the summary is printed first, and the full
    /// diff follows.
    pub(super) has_summaries: bool,
    pub(super) has_colour: bool,
}

impl ActionPrintOptions {
    /// Formats one action that `skiff lab step` has let a paused component run. The lines first
    /// explain the action, and then show the diff of the changed object.
    pub(super) fn format_step(self, step: &Step) -> Vec<String> {
        let mut title = format!("Step {}: {} {}", step.number, step.actor, step.action);
        // A routine status update is shortened to a single line. Never do this if the scheduler has
        // updated a pod's status. That means that no node fits the pod, and the user needs to see
        // the reasons.
        let is_routine = step.finished && step.error.is_none() && step.part != SCHEDULER;
        let report = step_diff::summarize_status_change(&step.diff)
            .filter(|_| is_routine && self.has_summaries);
        if let Some(facts) = report.as_ref().filter(|facts| !facts.is_empty()) {
            title = format!("{title}: {facts}");
        }
        let title = self.wrap(&title, SCREEN_WIDTH, 2);
        if report.is_some() && !self.is_full {
            return title;
        }
        let mut lines = Vec::from_iter(title.iter().map(|line| self.apply_style(BOLD, line)));
        let text =
            |text: &str, max_lines: usize| self.wrap(text, SCREEN_WIDTH - LABEL_WIDTH, max_lines);
        lines
            .extend(self.indent_with_label("saw", &self.format_state_seen_by_component(&step.saw)));
        lines.extend(self.indent_with_label("rule", &text(&step.rule, 2)));
        if !step.file.is_empty() {
            let code = format!("{}, fn {}", step.file, step.function);
            lines.extend(self.indent_with_label("code", &text(&code, 2)));
        }
        if let Some(error) = &step.error {
            lines.extend(self.indent_with_label("failed", &text(error, 4)));
        }
        if !step.finished {
            let note = "This action has not ended yet, and continues during the next steps.";
            lines.extend(self.indent_with_label("", &[note.to_owned()]));
        }
        let room = MAX_STEP_LINES.saturating_sub(lines.len()).min(MAX_DIFF_LINES);
        lines.extend(self.indent_with_label("diff", &self.format_diff(&step.diff, room)));
        lines
    }

    /// Formats the list of actions that the paused components want to run next. The list must fit
    /// on the screen below the `used` lines that are already printed.
    pub(super) fn format_next_actions_of_components(
        self,
        progress: &Progress,
        used: usize,
    ) -> Vec<String> {
        let waiting = progress.waiting;
        if waiting == 0 {
            let text =
                "Nothing waits now. A change, a probe or a timer will cause the next action.";
            return vec![text.into()];
        }
        let room = if self.is_full { usize::MAX } else { SCREEN_HEIGHT.saturating_sub(used + 1) };
        let listed = if waiting <= room { waiting } else { room.saturating_sub(1) };
        let listed = listed.min(progress.next.len());
        let mut lines = vec![format!("Waiting ({waiting}):")];
        for step in &progress.next[..listed] {
            lines.push(self.clip(&format!("  {} {}", step.actor, step.action), SCREEN_WIDTH));
        }
        if listed < waiting {
            lines.push(format!("  … and {} more", waiting - listed));
        }
        lines
    }

    fn format_state_seen_by_component(self, saw: &[String]) -> Vec<String> {
        let mut lines = Vec::new();
        for (index, entry) in saw.iter().enumerate() {
            let entry = self.wrap(entry, SCREEN_WIDTH - LABEL_WIDTH, 2);
            let remaining = saw.len() - index;
            // Unless this entry is the last, reserve one line for the note "… and N more".
            if !self.is_full
                && lines.len() + entry.len() + usize::from(remaining > 1) > MAX_SAW_LINES
            {
                lines.push(format!("… and {remaining} more"));
                break;
            }
            lines.extend(entry);
        }
        lines
    }

    fn format_diff(self, diff: &[String], room: usize) -> Vec<String> {
        let lines = match (self.is_full, self.has_summaries) {
            (false, _) => step_diff::shorten(diff, room),
            (true, true) => step_diff::prepend_summary_to_long_diff(diff, room),
            (true, false) => diff.to_vec(),
        };
        lines.iter().map(|line| self.clip(line, SCREEN_WIDTH - LABEL_WIDTH)).collect()
    }

    fn indent_with_label(self, mut label: &str, lines: &[String]) -> Vec<String> {
        let mut labelled = Vec::new();
        for line in lines.iter().filter(|line| !line.is_empty()) {
            let code = match line.chars().next() {
                Some('+') => GREEN,
                Some('-') => RED,
                _ => PLAIN,
            };
            labelled.push(format!(
                "  {:<7}{}",
                std::mem::take(&mut label),
                self.apply_style(code, line)
            ));
        }
        labelled
    }

    /// Wraps a text at spaces into at most `max_lines` lines. All lines after the first are
    /// indented.
    fn wrap(self, text: &str, width: usize, max_lines: usize) -> Vec<String> {
        let mut lines = Vec::new();
        let mut line = String::new();
        for word in text.split(' ') {
            let fits = line.chars().count() + word.chars().count() < width;
            if line.is_empty() {
                line = word.to_owned();
            } else if fits || self.is_full || lines.len() + 1 == max_lines {
                line.extend([" ", word]);
            } else {
                lines.push(self.clip(&line, width));
                line = format!("  {word}");
            }
        }
        lines.push(self.clip(&line, width));
        lines
    }

    /// Shortens a line to `width` columns. Also replaces control characters by spaces, because
    /// objects may contain text from other users.
    fn clip(self, line: &str, width: usize) -> String {
        let line = escape_controls(&line.replace(char::is_control, " ")).into_owned();
        if self.is_full || line.chars().count() <= width {
            return line;
        }
        line.chars().take(width - 1).chain(['…']).collect()
    }

    fn apply_style(self, code: u8, line: &str) -> String {
        if self.has_colour { format!("\x1b[{code}m{line}\x1b[0m") } else { line.to_owned() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHORT: ActionPrintOptions =
        ActionPrintOptions { is_full: false, has_summaries: true, has_colour: false };
    const PIPE: ActionPrintOptions = ActionPrintOptions { is_full: true, ..SHORT };
    const FULL: ActionPrintOptions = ActionPrintOptions { has_summaries: false, ..PIPE };

    fn long_step() -> Step {
        let long = "some words\n".repeat(30);
        Step {
            action: long.clone(),
            saw: vec![long.clone(); 13],
            diff: vec![format!("+ key: {long}"); 90],
            rule: long.clone(),
            file: long,
            finished: true,
            ..Step::default()
        }
    }

    #[test]
    fn a_step_and_the_waiting_actions_fit_a_screen() {
        let failed = Step { error: Some(long_step().rule), diff: Vec::new(), ..long_step() };
        let progress = Progress { next: vec![long_step(); 20], waiting: 50, ..Progress::default() };
        for step in [long_step(), failed] {
            let mut lines = SHORT.format_step(&step);
            lines.extend(SHORT.format_next_actions_of_components(&progress, lines.len()));
            assert!(lines.len() <= SCREEN_HEIGHT, "{lines:#?}");
            let fits = |line: &String| line.chars().count() <= SCREEN_WIDTH && !line.contains('\n');
            assert!(lines.iter().all(fits), "{lines:#?}");
        }
        assert_eq!(FULL.format_step(&long_step()).len(), 1 + 13 + 1 + 1 + 90);
    }

    #[test]
    fn a_report_is_brief_unless_it_is_the_schedulers() {
        let diff = vec!["  status:".into(), "+   phase: Running".into()];
        let actor = "agent".into();
        let action = "reports".into();
        let step = Step { number: 3, actor, action, diff, ..long_step() };
        assert_eq!(SHORT.format_step(&step), ["Step 3: agent reports: phase=Running"]);
        assert!(FULL.format_step(&step).len() > 2);
        assert_eq!(
            PIPE.format_step(&step),
            [&SHORT.format_step(&step), &FULL.format_step(&step)[1..]].concat()
        );
        assert!(SHORT.format_step(&Step { part: SCHEDULER.into(), ..step }).len() > 2);
    }

    #[test]
    fn a_pipe_gets_the_summary_of_a_new_object_and_all_its_lines() {
        let mut step = long_step();
        step.diff.splice(..0, ["+ kind: Pod", "+ spec:", "+   nodeName: a"].map(String::from));
        let lines = PIPE.format_step(&step);
        let (head, diff) = lines.split_at(lines.len() - step.diff.len());
        assert_eq!(
            head[head.len() - 2..],
            ["  diff   + node: a", "         (all 93 lines follow)"]
        );
        assert_eq!(diff[0].trim(), "+ kind: Pod");
        assert!(!lines.concat().contains('…'));
    }

    #[test]
    fn the_number_of_waiting_actions_agrees_with_the_list() {
        for (waiting, used, listed) in [(7, 12, 7), (7, 17, 3), (30, 0, 20)] {
            let next = vec![Step::default(); usize::min(waiting, 20)];
            let lines = SHORT.format_next_actions_of_components(
                &Progress { next, waiting, ..Progress::default() },
                used,
            );
            let more = (listed < waiting).then(|| format!("  … and {} more", waiting - listed));
            assert_eq!(lines[1 + listed..], Vec::from_iter(more));
        }
    }
}
