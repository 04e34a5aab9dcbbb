//! Explains why a container has ended, or could not start.

use std::path::Path;

use skiff_api::{messages, reasons};

use super::Subject;
use crate::object::StateDetails;
use crate::trace::advice::{Finding, has_any};
use crate::trace::foreign::{runtime, system};
use crate::trace::{Stage, Step};

pub(super) const WRONG_FORMAT: &str = "Build the image for the node's architecture (docker build --platform). A script needs a first line such as #!/bin/sh.";

impl Subject<'_> {
    pub(super) fn exit(&self, ended: &StateDetails) -> Step {
        let step = self.step(Stage::Container);
        let name = &self.spec.name;
        if ended.reason == reasons::START_ERROR {
            return self.not_started(&ended.message);
        }
        if ended.reason == reasons::OOM_KILLED {
            return step
                .failed(&format!("Container {name} ran out of memory"), &self.more_memory());
        }
        if let Some(probe) = self.fatal_probe() {
            return probe;
        }
        if self.event(reasons::FAILED_POST_START_HOOK, "").is_some() {
            return step.failed(
                &format!("The postStart hook of container {name} failed"),
                "Correct or remove lifecycle.postStart.",
            );
        }
        let message = format!("Container {name} exited with code {}", ended.exit_code);
        let in_log = || self.logged_error().filter(|_| ended.exit_code != 0);
        let in_command = self.split_script().or_else(|| self.stray_operator(ended.exit_code));
        match in_command.or_else(in_log).or_else(|| self.unexpanded()).or_else(|| self.undefined())
        {
            Some(found) => self.with_log(found).explains(step, &message),
            None => step.failed(&message, &self.code_remedy(ended.exit_code)),
        }
    }

    /// A container that the node could not create or start.
    pub(super) fn not_started(&self, message: &str) -> Step {
        // The runtime's layers each put their name in front.
        let message = message
            .rsplit(runtime::BEFORE_CAUSE)
            .next()
            .unwrap_or(message)
            .trim_end_matches(runtime::AFTER_CAUSE);
        let has = |parts: &[&str]| has_any(message, parts);
        let mut shown = message.to_owned();
        let remedy = if let Some(remedy) = self.lookup().remedy(message) {
            remedy
        } else if has(&[messages::RUN_AS_NON_ROOT, messages::NON_ROOT]) {
            "Set securityContext.runAsUser to a number other than 0, or remove runAsNonRoot.".into()
        } else if let Some((_, rest)) = message.split_once(runtime::BEFORE_PROGRAM) {
            let (program, error) = rest.split_once(runtime::AFTER_PROGRAM).unwrap_or((rest, ""));
            // A whole command line in place of the program may contain a password.
            if let Some((first, _)) = program.split_once(' ') {
                shown = format!("exec: \"{first} …\": executable file not found");
            }
            self.command_remedy(program, error)
        } else if has(&[messages::NO_COMMAND]) {
            "Set the container's command; the image has none.".into()
        } else if has(system::NO_DIRECTORY) && has(runtime::MOUNT) {
            "A volume is a directory. For one file, give the mount a subPath with an existing key, and the file's whole path as mountPath.".into()
        } else if has(system::READ_ONLY) && has(runtime::MOUNT) {
            "Choose another mountPath: a read-only volume covers a directory in which the node mounts something else.".into()
        } else if has(runtime::NO_MEMORY) || self.tiny_amount().is_some() {
            self.more_memory()
        } else {
            String::new()
        };
        self.step(Stage::Container).failed(&shown, &remedy)
    }

    fn command_remedy(&self, program: &str, error: &str) -> String {
        let field = if self.spec.command.is_empty() { "args" } else { "command" };
        let mount = self.mount_of(program);
        let is_denied = has_any(error, system::NO_PERMISSION);
        if program.contains(' ') {
            format!(
                r#"Split the string: each word of {field} is an item of its own, as in ["sleep", "3600"]. For a shell's syntax write ["sh", "-c", "…"]."#
            )
        } else if program.starts_with('-') {
            format!(
                "Name the program before its flags: {field} replaces the image's own, and is not added to it."
            )
        } else if let Some(mount) = mount.filter(|_| is_denied) {
            format!(
                "Make the file in volume {} executable (defaultMode: 0755 for a ConfigMap or Secret), or run it with sh.",
                mount.name
            )
        } else if let Some(found) = self.hidden_file(program) {
            format!("{}. {}", found.cause, found.remedy)
        } else if is_denied {
            "Make the file executable in the image (chmod +x), or run it with its interpreter."
                .into()
        } else if !program.contains('/') && self.spec.env.iter().any(|one| one.name == "PATH") {
            "Check PATH in env: it replaces the image's, so it must list all directories.".into()
        } else if ["cd", "source", "export", "exec"].contains(&program) || program.contains('=') {
            r#"Only a shell understands this: write ["sh", "-c", "…"], or use workingDir and env."#
                .into()
        } else if self.spec.command.is_empty()
            && !self.spec.args.is_empty()
            && !program.contains('/')
            && !is_shell(program)
        {
            "Begin args with a program that the image contains, or set command: args replaces the image's CMD.".into()
        } else if Path::new(program).ends_with("bash") {
            "Use sh: the image has no bash.".into()
        } else {
            "Set the container's command to an executable file that the image contains.".into()
        }
    }

    fn more_memory(&self) -> String {
        match (self.tiny_amount(), self.spec.resources.limits.get("memory")) {
            (Some(found), _) => format!("{}. {}", found.cause, found.remedy),
            (_, Some(limit)) => format!(
                "Raise resources.limits.memory above {limit}, or make the program use less."
            ),
            _ => "Set resources.requests.memory, so that the pod gets a node with enough memory."
                .into(),
        }
    }

    /// Finds `[sh, -c, sleep, "3600"]`, where the shell ignores all items after the first.
    fn split_script(&self) -> Option<Finding> {
        match Vec::from_iter(self.words())[..] {
            [shell, "-c", script, _, ..]
                if is_shell(shell) && !script.contains('$') && script != "--" =>
            {
                Some(Finding::new(
                    "Its shell runs only the first item after -c",
                    "Join the items after -c into one string.",
                ))
            }
            [shell, script, ..] if is_shell(shell) && script.contains(' ') => Some(Finding::new(
                "Its shell takes the script for the name of a file",
                "Put -c before the script, as an item of its own.",
            )),
            _ => None,
        }
    }

    /// Finds a shell's operator that no shell reads, or that ends the shell at once.
    fn stray_operator(&self, code: i64) -> Option<Finding> {
        if self.words().any(is_shell) {
            return (code == 0 && self.words().last()?.trim_end().ends_with('&')).then(|| {
                Finding::new(
                    "Its script ends with &, and the container ends with the script",
                    "Remove the last &, so that the program runs in the foreground.",
                )
            });
        }
        let operator =
            self.words().find(|word| ["&&", "||", "|", ">", ">>", "&"].contains(word))?;
        Some(Finding::new(
            format!("Its command has {operator}, which only a shell understands"),
            r#"Write ["sh", "-c", "…"], with the whole line as one item."#,
        ))
    }

    fn code_remedy(&self, code: i64) -> String {
        let logs = self.log_command();
        match code {
            0 if self.words().all(is_shell) => {
                "Set a command that keeps running in the foreground; a shell without input ends at once. Work that ends belongs in a Job.".into()
            }
            0 => "Keep the program running in the foreground, or run it as a Job.".into(),
            126 => format!("A command is not executable (chmod +x); the log names it: {logs}"),
            127 => format!("Use only commands that the image contains; the log names the missing one: {logs}"),
            132 | 134 | 139 => format!("The program crashed with signal {}; read its log: {logs}", code - 128),
            137 | 143 => format!("Signal {} ended it; read the pod's events and its log: {logs}", code - 128),
            _ if self.log.is_some_and(|log| log.trim().is_empty()) => {
                format!("Check its command and arguments; it printed nothing ({logs}).")
            }
            _ => format!("Read its log: {logs}"),
        }
    }
}

pub(super) fn is_shell(program: &str) -> bool {
    matches!(program.rsplit('/').next(), Some("sh" | "bash" | "ash" | "dash" | "zsh"))
}
