//! Recognizes well-known errors at the end of a container's log, and finds their cause in the pod's
//! spec.
//!
//! Logs may be confidential, so a step copies only names from a log: the name of a host, a
//! file, a program or a variable, the number of a port, and the names in a request that the API
//! server has forbidden.

use std::net::IpAddr;

use super::TracedContainer;
use super::exit::{EXEC_FORMAT_ERROR_REMEDY, is_shell};
use super::programs::suggest_program;
use crate::trace::advice::{self, Finding, contains_any_phrase};

/// Number of lines at the end of a log that are searched for the cause of a failure.
const SEARCHED_LOG_LINES: usize = 8;
/// Number of lines at the end of a log that are searched for an error of the API server. As JSON,
/// such an error takes a dozen lines.
const SEARCHED_API_ERROR_LINES: usize = 20;
/// A shell exits with this code if it has found a program, but may not run it.
const NOT_EXECUTABLE_EXIT_CODE: i64 = 126;
/// Listening on one of these ports can require root.
const PRIVILEGED_PORTS: std::ops::Range<i64> = 1..1024;
/// Common tools and languages print these phrases directly before a host name that they could not
/// resolve.
const UNRESOLVED_HOST_PREFIXES: &[&str] = &[
    "bad address ",
    "can't resolve ",
    "can't find ",
    "resolve host address ",
    "resolve host: ",
    "failed to resolve ",
    "tcp: lookup ",
    "enotfound ",
    "translate host name ",
    "unknownhostexception: ",
    "host not found in upstream ",
    "error -2 connecting to ",
    "error -3 connecting to ",
];
/// Programs print these phrases if a variable or another setting has no value.
const MISSING_VALUE_PHRASES: &[&str] = &[
    "not set",
    "is unset",
    "not defined",
    "is undefined",
    "is empty",
    "missing",
    "required",
    "must specify",
    "must be set",
    "keyerror",
];
/// Errors whose advice does not depend on the pod's spec. Each entry contains the phrases that
/// identify the error, and the advice.
const ERRORS_WITH_FIXED_REMEDY: &[(&[&str], &str)] = &[
    (
        &["no module named", "could not find or load main class", "unable to access jarfile"],
        "Check the name of the module, class or file, check workingDir, and check that the \
         image contains the file.",
    ),
    (
        &[
            "unrecognized option",
            "invalid option",
            "illegal option",
            "unknown flag",
            "unknown option",
            "unrecognized arguments",
            "flag provided but not defined",
        ],
        "Check command and args. A flag and its value must be two items, or one item that is \
         joined by =.",
    ),
    (
        &["outofmemoryerror", "heap out of memory"],
        "Raise the program's heap size, and raise resources.limits.memory to match.",
    ),
    (
        &["lost+found", "exists but is not empty"],
        "Keep the data in a subdirectory of the volume, for example with subPath.",
    ),
    (
        &["no space left on device"],
        "Enlarge the volume to which the container writes, or free space in that volume.",
    ),
    (
        &["eof when reading a line", "not a tty"],
        "Set stdin and tty to true if the program needs input.",
    ),
    (&["syntax error", "syntaxerror", "certificate verify failed", "unknown authority"], ""),
];

impl TracedContainer<'_> {
    /// Returns the `skiffctl logs` command for reading this container's log. The command has
    /// `--previous` if the diagnosis used the log of the previous run.
    pub(super) fn log_command(&self) -> String {
        let previous = if self.is_previous_log { " --previous" } else { "" };
        format!(
            "skiffctl logs {} -c {}{previous}",
            advice::command_arguments_for(self.pod),
            self.spec.name
        )
    }

    pub(super) fn append_log_command(&self, finding: Finding) -> Finding {
        let remedy = format!("{} Read the container's log: {}", finding.remedy, self.log_command());
        Finding::new(finding.cause, remedy.trim_start())
    }

    /// Finds the most recent well-known error at the end of the log of a container that has failed
    /// or is waiting.
    pub(super) fn find_error_in_log(&self) -> Option<Finding> {
        let mut lines = self.log_lines_newest_first().take(SEARCHED_LOG_LINES);
        let newest_error = lines.find_map(|line| {
            self.recognize_api_error(line)
                .or_else(|| self.recognize_configuration_error(line))
                .or_else(|| self.recognize_possibly_harmless_error(line))
        });
        // The program may have tolerated an earlier forbidden request, so it comes last.
        newest_error.or_else(|| self.find_forbidden_request())
    }

    /// Searches the last two lines of a running container's log for an error in the Kubernetes
    /// configuration. Examples are a missing permission or a missing Service.
    pub(super) fn find_current_configuration_error(&self) -> Option<Finding> {
        // The diagnosis of an exit reads the log itself.
        if self.is_previous_log || self.status.state.terminated.is_some() {
            return None;
        }
        let last_line = self.log_lines_newest_first().next()?;
        let ends_with_json = last_line.starts_with('}');
        let newest_error = self.log_lines_newest_first().take(2).find_map(|line| {
            self.recognize_api_error(line)
                .or_else(|| self.recognize_configuration_error(line))
                .or_else(|| self.recognize_awaited_file(line))
        });
        if newest_error.is_none() && ends_with_json {
            return self.find_forbidden_request();
        }
        newest_error
    }

    /// Checks one log line of a container that stays unready for a missing file that one of its
    /// volumes almost provides. A container that is ready or still starting may only have looked
    /// for an optional file.
    fn recognize_awaited_file(&self, line: &str) -> Option<Finding> {
        let is_stuck = !self.status.ready && self.has_had_time_to_start();
        if !is_stuck || !contains_any_phrase(line, &["no such file"]) {
            return None;
        }
        absolute_paths_in(line).find_map(|path| self.find_misplaced_file(path))
    }

    /// Checks one log line for a forbidden request. If the line has only the status of the
    /// response, a nearby line may describe the request.
    fn recognize_api_error(&self, line: &str) -> Option<Finding> {
        let finding = self.recognize_forbidden_request(line)?;
        if describes_request(line) {
            return Some(finding);
        }
        self.find_forbidden_request().or(Some(finding))
    }

    /// Searches the end of the log for a request that the API server has forbidden.
    fn find_forbidden_request(&self) -> Option<Finding> {
        let lines = || self.log_lines_newest_first().take(SEARCHED_API_ERROR_LINES);
        match lines().find(|line| describes_request(line)) {
            Some(line) => self.recognize_forbidden_request(line),
            None => lines().find_map(|line| self.recognize_forbidden_request(line)),
        }
    }

    fn log_lines_newest_first(&self) -> impl Iterator<Item = &str> {
        self.log.unwrap_or_default().lines().rev().filter(|line| !line.trim().is_empty())
    }

    /// Checks one log line for an error that the cluster's objects cause, such as a
    /// read-only volume or a missing Service.
    fn recognize_configuration_error(&self, line: &str) -> Option<Finding> {
        let line_has = |parts: &[&str]| contains_any_phrase(line, parts);
        let spec = &self.pod.spec;
        // If the line has several paths, prefer the path that is inside a volume.
        let mounted_path =
            absolute_paths_in(line).find(|path| self.mount_containing(path).is_some());
        let path = mounted_path.or(absolute_paths_in(line).next());
        if line_has(&["kubernetes.io/serviceaccount"])
            && spec.automount_service_account_token == Some(false)
        {
            Some(Finding::new(
                "The container's log says that the ServiceAccount's token is missing",
                "Change automountServiceAccountToken from false to true.",
            ))
        } else if line_has(&["read-only file system"]) {
            self.explain_read_only_error(path)
        } else if line_has(&["permission denied"]) {
            // Databases and SSH servers also log "permission denied" when they reject one of their
            // own users. Such lines are not about the container's permissions.
            let is_login = line_has(&["denied for ", "denied to ", "publickey"]);
            let user = self.non_root_user().filter(|_| !is_login)?;
            let remedy = if line_has(&["bind", "listen"]) && !line_has(&["unix", ".sock"]) {
                self.privileged_port_remedy(line)
            } else if let Some(program) = self.denied_program_in(line) {
                self.execution_remedy(program, Some(user))
            } else {
                self.file_access_remedy(path, user)
            };
            Some(Finding::new(
                format!(
                    "The container's log says \"permission denied\", and the container runs as \
                     user {user}"
                ),
                remedy,
            ))
        } else {
            self.find_missing_service("The container's log", &unresolved_host_in(line)?)
        }
    }

    /// Returns advice for a container that may not listen on the port that the log `line` is about.
    fn privileged_port_remedy(&self, line: &str) -> String {
        let declared_ports = self.spec.ports.iter().map(|port| port.container_port);
        let mut ports = ports_in(line).chain(declared_ports);
        match ports.find(|port| PRIVILEGED_PORTS.contains(port)) {
            Some(port) => format!(
                "Change the program's port from {port} to a port above 1023, such as {}. Use the \
                 new port also in containerPort and in the Service's targetPort.",
                port + 8000
            ),
            None => "Listen on a port above 1023.".into(),
        }
    }

    /// Returns the file that the container was not allowed to run, according to a log line such as
    /// `sh: /app/start.sh: Permission denied`.
    fn denied_program_in<'l>(&self, line: &'l str) -> Option<&'l str> {
        let (start, _) =
            line.split_once(": Permission denied").or(line.split_once(": permission denied"))?;
        let (reporter, path) = start.rsplit_once(": ")?;
        if path.contains(' ') || !is_absolute_path(path.trim_start_matches('.')) {
            return None;
        }

        // Shells use the same words if they may not write to a file, so more evidence is needed.
        let state = if self.is_previous_log { &self.status.last_state } else { &self.status.state };
        let exit_code = state.terminated.as_ref().map(|ended| ended.exit_code);
        let is_from_shell =
            reporter.split(':').next().is_some_and(|name| is_shell(name) || name.ends_with(".sh"));
        let is_script = is_from_shell && path.ends_with(".sh");
        (is_script || exit_code == Some(NOT_EXECUTABLE_EXIT_CODE)).then_some(path)
    }

    /// Checks one log line for an error that a healthy application may also print, such as a
    /// refused connection.
    fn recognize_possibly_harmless_error(&self, line: &str) -> Option<Finding> {
        let line_has = |parts: &[&str]| contains_any_phrase(line, parts);
        let log_says = |error: &str, remedy: &str| {
            Some(Finding::new(format!("The container's log says \"{error}\""), remedy))
        };
        let connection_remedy = format!(
            "Check the connection to the server: skiffctl why connect {} HOST:PORT -n {}.",
            self.pod.name(),
            self.pod.metadata.namespace
        );
        let connection_finding = |error| {
            self.find_unreachable_host(true).or_else(|| log_says(error, &connection_remedy))
        };
        if line_has(&["address already in use", "address in use", "eaddrinuse"]) {
            let remedy = match self.pod.all_containers().count() {
                _ if self.pod.spec.host_network => {
                    "Choose a port that is free on the node, or remove hostNetwork."
                }
                1 => "",
                _ => {
                    "Give each container a different port, because the containers of a pod \
                     share one address."
                }
            };
            log_says("address already in use", remedy)
        } else if line_has(&["exec format error"]) {
            log_says("exec format error", EXEC_FORMAT_ERROR_REMEDY)
        } else if line.starts_with("exec ") && line_has(&["no such file"]) {
            let remedy = "If the command is a script, check its first line, and check that it \
                          has no CRLF line endings. If it is a binary, the image must contain \
                          its C library.";
            Some(Finding::new("The program's interpreter is missing", remedy))
        } else if line_has(&["no such file", ": not found", "cannot find module"]) {
            let generic_finding = || {
                let path = absolute_paths_in(line).next();
                let remedy = path.map(|path| self.path_outside_mounts_remedy(path));
                log_says("no such file or directory", &remedy.unwrap_or_default())
                    .filter(|_| line_has(&["no such file"]))
            };
            absolute_paths_in(line)
                .find_map(|path| self.explain_missing_file(path))
                .or_else(|| recognize_missing_program(line))
                .or_else(generic_finding)
        } else if let Some(program) = self.denied_program_in(line) {
            log_says("permission denied", &self.execution_remedy(program, None))
        } else if line_has(&["permission denied"]) {
            // The container runs as the user of its image, whose number is not known here.
            let mount = absolute_paths_in(line).find_map(|path| self.mount_containing(path));
            let remedy = mount.map(|mount| {
                format!(
                    "If the image's user is not root, set the pod's securityContext.fsGroup, so \
                     that this user may access volume {}.",
                    mount.name
                )
            });
            log_says("permission denied", &remedy.unwrap_or_default())
        } else if line_has(&["operation not permitted"]) {
            log_says(
                "operation not permitted",
                "Check the user and the capabilities in securityContext.",
            )
        } else if line_has(&["connection refused", "econnrefused"]) {
            let is_local = line_has(&["127.0.0.1", "localhost"]) && !self.pod.spec.host_network;
            let remedy = "localhost is the pod itself. To reach another pod, use the name of \
                          that pod's Service.";
            if is_local {
                log_says("connection refused", remedy)
            } else {
                connection_finding("connection refused")
            }
        } else if unresolved_host_in(line).is_some()
            || line_has(&["service not known", "failure in name resolution"])
        {
            self.find_unreachable_host(true).or(Some(Finding::new(
                "The container's log says that a name does not resolve in DNS",
                &connection_remedy,
            )))
        } else if line_has(&["connection timed out", "download timed out", "i/o timeout"]) {
            connection_finding("timed out")
        } else if line_has(&["parameter not set", "unbound variable"])
            || line_has(MISSING_VALUE_PHRASES) && mentions_environment_variable(line)
        {
            Some(Finding::new(
                "The container's log shows that the program asks for a variable in its \
                 environment",
                self.missing_variable_remedy(variable_name_in(line)),
            ))
        } else if line_has(&["is a directory", "eisdir"]) {
            self.find_file_mounted_as_directory().or_else(|| log_says("is a directory", ""))
        } else if line_has(&[
            "authentication failed",
            "access denied for user",
            "wrongpass",
            "noauth ",
        ]) {
            let remedy = "Compare the container's user name and password with those of the \
                          server. A database keeps the credentials of its first start in its \
                          volume.";
            self.find_newline_in_secret()
                .or(Some(Finding::new("The container's log says that a login failed", remedy)))
        } else {
            self.recognize_service_link_error(line).or_else(|| {
                ERRORS_WITH_FIXED_REMEDY.iter().find_map(|(texts, remedy)| {
                    log_says(texts.iter().find(|text| line_has(&[text]))?, remedy)
                })
            })
        }
    }
}

fn absolute_paths_in(line: &str) -> impl Iterator<Item = &str> {
    line.rsplit([' ', '\'', '"', ':', ',']).filter(|word| is_absolute_path(word))
}

/// Returns whether `word` is the path of a file. A part of a URL does not count, because it may
/// contain a password or a token, which advice must not repeat.
fn is_absolute_path(word: &str) -> bool {
    word.starts_with('/') && !word.starts_with("//") && !word.contains(['?', '=', '@'])
}

/// Returns the ports of the addresses in a log line, such as `0.0.0.0:80` or `:80`.
fn ports_in(line: &str) -> impl Iterator<Item = i64> {
    line.split([' ', '\'', '"', ',']).filter_map(|word| {
        let (host, port) = word.trim_end_matches(':').rsplit_once(':')?;
        let host = host.trim_matches(['[', ']']);
        // A time of day also contains colons.
        let is_host = matches!(host, "" | "*" | "localhost") || host.parse::<IpAddr>().is_ok();
        port.parse().ok().filter(|_| is_host)
    })
}

/// Returns whether a log line has the API server's own words, which describe a forbidden request.
fn describes_request(line: &str) -> bool {
    line.contains("system:serviceaccount:")
}

fn mentions_environment_variable(line: &str) -> bool {
    contains_any_phrase(line, &["variable"])
        || capitalized_words_in(line).any(|word| word.contains('_'))
        || (line.starts_with("KeyError") && variable_name_in(line).is_some())
}

/// Returns the word in a log line that most looks like the name of an environment variable.
fn variable_name_in(line: &str) -> Option<&str> {
    let is_log_level =
        |word: &&str| matches!(*word, "ERROR" | "FATAL" | "CRITICAL" | "WARN" | "WARNING" | "INFO");
    let with_underscore = capitalized_words_in(line).find(|word| word.contains('_'));
    with_underscore.or(capitalized_words_in(line).filter(|word| !is_log_level(word)).last())
}

fn capitalized_words_in(line: &str) -> impl Iterator<Item = &str> {
    let words =
        line.split(|character: char| !character.is_ascii_alphanumeric() && character != '_');
    words.filter(|word| {
        word.len() > 1
            && word.starts_with(|first: char| first.is_ascii_uppercase())
            && *word == word.to_uppercase()
    })
}

/// Recognizes a shell's error for a missing program, such as `sh: 1: slep: not found`.
fn recognize_missing_program(line: &str) -> Option<Finding> {
    let line = line.trim_end();
    let start = line.strip_suffix(": not found").or(line.strip_suffix(": command not found"))?;
    let program = start.rsplit(' ').next()?;
    let cause = format!("The container's shell does not find the program {program}");
    Some(Finding::new(cause, suggest_program(program)?))
}

/// Returns the host name that a log line reports as unresolvable.
fn unresolved_host_in(line: &str) -> Option<String> {
    let line = line.to_lowercase();
    // The prefixes "can't find", "can't resolve" and "failed to resolve" also appear in errors that
    // are not about hosts. Accept them only if the line also contains a word that is typical of DNS
    // errors.
    let is_about_dns = |text: &&&str| match **text {
        "can't find " => line.contains("server can't"),
        "can't resolve " => line.contains("nslookup"),
        "failed to resolve " => line.contains("errno"),
        _ => true,
    };
    let (_, after_prefix) = UNRESOLVED_HOST_PREFIXES
        .iter()
        .filter(is_about_dns)
        .find_map(|text| line.split_once(text))?;
    after_prefix
        .split([' ', '\'', '"', ':', '‘', '’'])
        .find(|word| !word.is_empty())
        .map(str::to_owned)
}
