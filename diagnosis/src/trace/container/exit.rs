//! Explains why a container has exited, or why it could not start.

use skiff_api::{messages, reasons};

use super::TracedContainer;
use super::programs::suggest_program;
use crate::object::StateDetails;
use crate::trace::advice::{Finding, contains_any_phrase};
use crate::trace::foreign::{runtime, system};
use crate::trace::{Stage, Step};

pub(super) const EXEC_FORMAT_ERROR_REMEDY: &str = "Build the image for the node's architecture \
    (docker build --platform). If the command is a script, it needs a first line such as \
    #!/bin/sh.";

impl TracedContainer<'_> {
    /// Returns a failure for the `skiffctl trace` report. It says that the container has exited,
    /// and gives the most likely cause.
    pub(super) fn diagnose_container_exit(&self, ended: &StateDetails) -> Step {
        let step = self.new_trace_step_for_container(Stage::Container);
        let name = &self.spec.name;
        if ended.reason == reasons::START_ERROR {
            return self.diagnose_container_start_failure(&ended.message);
        }
        if ended.reason == reasons::OOM_KILLED {
            return step.failed(
                &format!("Container {name} ran out of memory"),
                &self.out_of_memory_remedy(),
            );
        }
        if let Some(probe) = self.diagnose_container_killed_by_probe() {
            return probe;
        }
        if self.newest_event(reasons::FAILED_POST_START_HOOK, "").is_some() {
            return step.failed(
                &format!("The postStart hook of container {name} failed"),
                "Correct or remove lifecycle.postStart.",
            );
        }
        let message = format!("Container {name} exited with code {}", ended.exit_code);
        let error_in_log = || self.find_error_in_log().filter(|_| ended.exit_code != 0);
        let finding = self
            .find_misplaced_shell_script()
            .or_else(|| self.find_misused_shell_operator(ended.exit_code))
            .or_else(error_in_log)
            .or_else(|| self.find_unexpanded_variable())
            .or_else(|| self.find_undefined_variable())
            .or_else(|| self.find_mistyped_variable_in_script());
        match finding {
            Some(finding) => {
                self.append_log_command(finding).into_failed_trace_step(step, &message)
            }
            None => step.failed(&message, &self.exit_code_remedy(ended.exit_code)),
        }
    }

    /// Returns a failure with advice for the `skiffctl trace` report, if the node could not create
    /// or start a container. `message` is the node's error message.
    pub(super) fn diagnose_container_start_failure(&self, message: &str) -> Step {
        // Each layer of the container runtime adds its own prefix to the error. Keep only the
        // original cause.
        let message = message
            .rsplit(runtime::BEFORE_CAUSE)
            .next()
            .unwrap_or(message)
            .trim_end_matches(runtime::AFTER_CAUSE);
        let message_has = |parts: &[&str]| contains_any_phrase(message, parts);
        let mut shown_message = message.to_owned();
        let remedy = if let Some(remedy) =
            self.reference_lookup().advice_for_missing_object_or_key(message)
        {
            remedy
        } else if message_has(&[messages::RUN_AS_NON_ROOT, messages::NON_ROOT]) {
            self.non_root_remedy()
        } else if let Some((_, after_prefix)) = message.split_once(runtime::BEFORE_PROGRAM) {
            let (program, error) =
                after_prefix.split_once(runtime::AFTER_PROGRAM).unwrap_or((after_prefix, ""));
            // If the user wrote a whole command line as the executable, it may contain a password.
            // Show only its first word.
            if let Some((first, _)) = program.split_once(' ') {
                shown_message = format!("exec: \"{first} …\": executable file not found");
            }
            self.exec_failure_remedy(program, error)
        } else if message_has(&[messages::NO_COMMAND]) {
            "Set the container's command, because the image has no default command.".into()
        } else if message_has(system::NO_DIRECTORY) && message_has(runtime::MOUNT) {
            let general_remedy = "A volume is mounted as a directory. To mount a single file, set \
                the mount's subPath to an existing key, and its mountPath to the full path of the \
                file.";
            let finding = self
                .find_mount_of_missing_config_key()
                .or_else(|| self.find_file_mounted_as_directory());
            finding.map_or(general_remedy.into(), |finding| finding.remedy)
        } else if message_has(system::READ_ONLY) && message_has(runtime::MOUNT) {
            "Choose another mountPath, because a read-only volume covers a directory in which \
             the node must mount something else."
                .into()
        } else if message_has(runtime::NO_MEMORY) || self.find_wrong_resource_unit().is_some() {
            self.out_of_memory_remedy()
        } else {
            String::new()
        };
        self.new_trace_step_for_container(Stage::Container).failed(&shown_message, &remedy)
    }

    /// Returns advice for a container whose executable `program` could not be run because of
    /// `error`.
    fn exec_failure_remedy(&self, program: &str, error: &str) -> String {
        let field = if self.spec.command.is_empty() { "args" } else { "command" };
        let is_denied = contains_any_phrase(error, system::NO_PERMISSION);
        if program.contains(' ') {
            format!(
                "Split the string: each word of {field} must be a separate item, as in \
                 [\"sleep\", \"3600\"]. To use a shell's syntax, write [\"sh\", \"-c\", \"…\"]."
            )
        } else if program.starts_with('-') {
            format!(
                "Put the name of the program before its flags, because {field} replaces the \
                 image's default instead of being added to it."
            )
        } else if is_denied {
            self.execution_remedy(program, self.non_root_user())
        } else if let Some(finding) = self.explain_missing_file(program) {
            format!("{}. {}", finding.cause, finding.remedy)
        } else if !program.contains('/')
            && self.spec.env.iter().any(|variable| variable.name == "PATH")
        {
            "Check PATH in env. It replaces the image's PATH, so it must list all needed \
             directories."
                .into()
        } else if ["cd", "source", "export", "exec"].contains(&program) || program.contains('=') {
            "Only a shell understands this command: write [\"sh\", \"-c\", \"…\"], or use \
             workingDir and env."
                .into()
        } else if let Some(suggestion) = suggest_program(program) {
            suggestion
        } else if self.spec.command.is_empty()
            && !self.spec.args.is_empty()
            && !program.contains('/')
            && !is_shell(program)
        {
            "Begin args with a program that the image contains, or set command. This is needed \
             because args replaces the image's CMD."
                .into()
        } else {
            format!("Change {field} from {program} to an executable file that the image contains.")
        }
    }

    /// Returns advice for a container that has `runAsNonRoot`, but would run as root.
    fn non_root_remedy(&self) -> String {
        let container_user = self.spec.security_context.run_as_user;
        let pod_user = self.pod.spec.security_context.run_as_user;
        let change = match (container_user, pod_user) {
            (Some(0), Some(user @ 1..)) => format!(
                "Change the container's securityContext.runAsUser from 0 to {user}, which the pod \
                 specifies"
            ),
            (Some(0), _) | (None, Some(0)) => {
                "Change securityContext.runAsUser from 0 to another user, such as 1000".into()
            }
            _ => "Set securityContext.runAsUser to a number other than 0, such as 1000".into(),
        };
        format!("{change}. If the program needs root, remove runAsNonRoot instead.")
    }

    fn out_of_memory_remedy(&self) -> String {
        match (self.find_wrong_resource_unit(), self.spec.resources.limits.get("memory")) {
            (Some(finding), _) => format!("{}. {}", finding.cause, finding.remedy),
            (_, Some(limit)) => format!(
                "Raise resources.limits.memory above {limit}, or make the program use less \
                 memory."
            ),
            _ => "Set resources.requests.memory, so that the pod gets a node with enough memory."
                .into(),
        }
    }

    /// Finds a script that is passed to a shell in the wrong way. For example, in
    /// `[sh, -c, sleep, "3600"]` the shell runs only `sleep`, and in `[sh, "sleep 3600"]` the flag
    /// `-c` is missing.
    fn find_misplaced_shell_script(&self) -> Option<Finding> {
        match Vec::from_iter(self.command_and_args())[..] {
            [shell, "-c", script, _, ..]
                if is_shell(shell) && !script.contains('$') && script != "--" =>
            {
                Some(Finding::new(
                    "The container's shell runs only the first item after -c",
                    "Join the items after -c into one string.",
                ))
            }
            [shell, script, ..] if is_shell(shell) && script.contains(' ') => Some(Finding::new(
                "The container's shell treats the script as the name of a file",
                "Put -c before the script, as a separate item.",
            )),
            _ => None,
        }
    }

    /// Finds a shell operator such as `&&` in a command that runs without a shell. Also finds a
    /// final `&`, which makes the shell exit immediately.
    fn find_misused_shell_operator(&self, exit_code: i64) -> Option<Finding> {
        if self.command_and_args().any(is_shell) {
            let is_in_background =
                exit_code == 0 && self.command_and_args().last()?.trim_end().ends_with('&');
            return is_in_background.then(|| {
                Finding::new(
                    "The container's script ends with &, so the script exits at once, and the \
                     container exits with it",
                    "Remove the last &, so that the program runs in the foreground.",
                )
            });
        }
        let operator = self
            .command_and_args()
            .find(|word| ["&&", "||", "|", ">", ">>", "&"].contains(word))?;
        Some(Finding::new(
            format!("The container's command contains {operator}, which only a shell understands"),
            r#"Write ["sh", "-c", "…"], with the whole line as one item."#,
        ))
    }

    fn exit_code_remedy(&self, code: i64) -> String {
        let logs = self.log_command();
        match code {
            0 if self.command_and_args().all(is_shell) => {
                "Set a command that keeps running in the foreground, because a shell without \
                 input exits at once. If the work is meant to finish, run it as a Job."
                    .into()
            }
            0 => "Keep the program running in the foreground, or run it as a Job.".into(),
            126 => format!(
                "A command is not executable (chmod +x). The log shows which command: {logs}"
            ),
            127 => format!(
                "Use only commands that the image contains. The log shows the missing command: \
                 {logs}"
            ),
            132 | 134 | 139 => {
                format!("The program crashed with signal {}; read its log: {logs}", code - 128)
            }
            137 | 143 => format!(
                "Signal {} stopped the container. Read the pod's Events and the container's \
                 log: {logs}",
                code - 128
            ),
            _ if self.log.is_some_and(|log| log.trim().is_empty()) => {
                format!(
                    "Check the container's command and arguments. The container printed nothing \
                     ({logs})."
                )
            }
            _ => format!("Read the container's log: {logs}"),
        }
    }
}

pub(super) fn is_shell(program: &str) -> bool {
    matches!(program.rsplit('/').next(), Some("sh" | "bash" | "ash" | "dash" | "zsh"))
}
