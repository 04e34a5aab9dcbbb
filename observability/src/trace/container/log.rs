//! Recognizes well-known errors at the end of a container's log, and finds their cause in the pod's
//! spec.
//!
//! Logs may be confidential, so a host name is the only text that a step copies from a log.

use std::path::Path;

use super::TracedContainer;
use super::exit::EXEC_FORMAT_ERROR_REMEDY;
use crate::object::Mount;
use crate::trace::advice::{self, Finding, contains_any_phrase};
use crate::trace::{Stage, Step};

/// Number of lines at the end of a log that are searched for the cause of a failure.
const SEARCHED_LOG_LINES: usize = 8;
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
        lines.find_map(|line| {
            self.recognize_configuration_error(line)
                .or_else(|| self.recognize_possibly_harmless_error(line))
        })
    }

    /// Searches the last two lines of a running container's log for an error in the Kubernetes
    /// configuration. Examples are a missing permission or a missing Service.
    pub(super) fn find_current_configuration_error(&self) -> Option<Finding> {
        let finding = self
            .log_lines_newest_first()
            .take(2)
            .find_map(|line| self.recognize_configuration_error(line));
        finding.filter(|_| !self.is_previous_log)
    }

    fn log_lines_newest_first(&self) -> impl Iterator<Item = &str> {
        self.log.unwrap_or_default().lines().rev().filter(|line| !line.trim().is_empty())
    }

    /// Checks one log line for an error that the cluster's objects cause, such as a missing
    /// permission or a missing Service.
    fn recognize_configuration_error(&self, line: &str) -> Option<Finding> {
        let line_has = |parts: &[&str]| contains_any_phrase(line, parts);
        let spec = &self.pod.spec;
        let namespace = &self.pod.metadata.namespace;
        let mount = absolute_paths_in(line).find_map(|path| self.mount_containing(path));
        let user = self.spec.security_context.run_as_user.or(spec.security_context.run_as_user);
        let account = format!("system:serviceaccount:{namespace}:{}", spec.service_account_name);
        if line_has(&["forbidden"]) && line_has(&[&account]) {
            Some(Finding::new(
                format!(
                    "The container's log says that the API server forbids a request of \
                     ServiceAccount {}",
                    spec.service_account_name
                ),
                format!(
                    "Grant the permission with a Role and a RoleBinding. To see the current \
                     permissions, run skiffctl auth can-i --list -n {namespace} --as {account}"
                ),
            ))
        } else if line_has(&["kubernetes.io/serviceaccount"])
            && spec.automount_service_account_token == Some(false)
        {
            Some(Finding::new(
                "The container's log says that the ServiceAccount's token is missing",
                "Set automountServiceAccountToken to true.",
            ))
        } else if line_has(&["read-only file system"]) {
            self.explain_read_only_error(mount)
        } else if line_has(&["permission denied"]) {
            // Databases and SSH servers also log "permission denied" when they reject one of their
            // own users. Such lines are not about the container's permissions.
            let is_login = line_has(&["denied for ", "denied to ", "publickey"]);
            let user = user.filter(|user| *user != 0 && !is_login)?;
            let remedy = match mount {
                _ if line_has(&["bind", "listen"]) && !line_has(&["unix", ".sock"]) => {
                    "Listen on a port above 1023.".into()
                }
                Some(mount) => format!(
                    "Give the container's user access to volume {}: set the pod's \
                     securityContext.fsGroup, or use chown for a hostPath volume.",
                    mount.name
                ),
                None => "Give this user access to the files in the image, mount an emptyDir where \
                     the program writes, or change runAsUser."
                    .into(),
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
                log_says("no such file or directory", "").filter(|_| line_has(&["no such file"]))
            };
            absolute_paths_in(line)
                .find_map(|path| self.explain_file_hidden_by_mount(path))
                .or_else(generic_finding)
        } else if line_has(&["permission denied"]) {
            log_says("permission denied", "")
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
            || line_has(&["not set", "missing", "required", "must specify", "keyerror"])
                && mentions_environment_variable(line)
        {
            Some(Finding::new(
                "The container's log shows that the program asks for a variable in its \
                 environment",
                "Set the missing variable in the container's env.",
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

    /// Explains a "read-only file system" error. `mount` is the volume mount that contains the path
    /// in the error, if there is such a mount.
    fn explain_read_only_error(&self, mount: Option<&Mount>) -> Option<Finding> {
        let cause = "The container's log says \"read-only file system\"";
        let Some(Mount { name, read_only, .. }) = mount else {
            return self.spec.security_context.read_only_root_filesystem.then(|| {
                Finding::new(
                    format!("{cause}, and the container has readOnlyRootFilesystem"),
                    "Mount an emptyDir volume at the path where the program writes.",
                )
            });
        };
        let is_config_map_or_secret =
            self.find_volume(name)?.config_map_and_secret_refs().next().is_some();
        let remedy = match (is_config_map_or_secret, read_only) {
            (true, _) => {
                "ConfigMaps and Secrets are always read-only. Write to an emptyDir, or copy the \
                 files into an emptyDir first."
            }
            (_, true) => "Remove readOnly from the mount.",
            _ => "",
        };
        Some(Finding::new(format!("{cause} about volume {name}"), remedy))
    }

    /// Explains a missing file whose path is inside a volume mount. The volume hides the files that
    /// the image has in that directory.
    pub(super) fn explain_file_hidden_by_mount(&self, path: &str) -> Option<Finding> {
        let Mount { name, mount_path, .. } = self.mount_containing(path)?;
        Some(Finding::new(
            format!(
                "A file is missing in volume {name}, which hides what the image has in \
                 {mount_path}"
            ),
            "Put the file into the volume, choose another mountPath, or mount single files with \
             subPath.",
        ))
    }

    /// Returns the container's volume mount that contains `path`. If mounts are nested, it returns
    /// the innermost mount.
    pub(super) fn mount_containing(&self, path: &str) -> Option<&Mount> {
        let mounts = self.spec.volume_mounts.iter();
        mounts
            .filter(|mount| Path::new(path).starts_with(&mount.mount_path))
            .max_by_key(|mount| mount.mount_path.len())
    }
}

fn absolute_paths_in(line: &str) -> impl Iterator<Item = &str> {
    line.rsplit([' ', '\'', '"', ':', ',']).filter(|word| word.starts_with('/'))
}

fn mentions_environment_variable(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    contains_any_phrase(line, &["variable"])
        || words.any(|word| word.contains('_') && word == word.to_uppercase())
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

// Older versions of Skiff's clients fetch a container's log themselves. They find out which log to
// fetch by parsing the `skiffctl logs` command in the field `Step::advice`.
impl Step {
    /// Parses the `skiffctl logs` command in the field `advice`, if there is such a command.
    /// Returns the container's name, and whether the command asks for the log of the container's
    /// previous run.
    pub fn log(&self) -> Option<(&str, bool)> {
        let is_about_container = matches!(self.stage, Stage::Container | Stage::Probe);
        let advice = self.advice.as_deref().filter(|_| is_about_container)?;
        let (_, command) = advice.split_once("skiffctl logs ")?;
        let container = command.split_once(" -c ")?.1.split([' ', ')']).next()?;
        Some((container, command.contains("--previous")))
    }
}
