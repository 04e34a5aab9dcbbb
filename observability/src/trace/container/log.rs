//! Recognizes the system's errors at the end of a container's log, and finds their cause
//! in the pod's spec. Of the log itself, only a host's name reaches a step.

use std::path::Path;

use super::Subject;
use super::exit::WRONG_FORMAT;
use crate::object::Mount;
use crate::trace::advice::{self, Finding, has_any};
use crate::trace::{Stage, Step};

/// Number of last lines in which an error counts as the cause of a failure.
const LAST_LINES: usize = 8;
/// Texts before a name that did not resolve, in common programs and languages.
const BEFORE_HOST: &[&str] = &[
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
/// Errors whose remedy does not depend on the spec.
const PLAIN_ERRORS: &[(&[&str], &str)] = &[
    (
        &["no module named", "could not find or load main class", "unable to access jarfile"],
        "Check the name and workingDir, and that the image contains it.",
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
        "Check command and args: a flag and its value are two items, or joined by =.",
    ),
    (
        &["outofmemoryerror", "heap out of memory"],
        "Raise the program's heap size, and resources.limits.memory with it.",
    ),
    (
        &["lost+found", "exists but is not empty"],
        "Keep the data in a subdirectory of the volume, for example with subPath.",
    ),
    (&["no space left on device"], "Enlarge the volume that it writes to, or free space there."),
    (&["eof when reading a line", "not a tty"], "Set stdin and tty to true if it needs input."),
    (&["syntax error", "syntaxerror", "certificate verify failed", "unknown authority"], ""),
];

impl Subject<'_> {
    pub(super) fn log_command(&self) -> String {
        let previous = if self.is_previous { " --previous" } else { "" };
        format!("skiffctl logs {} -c {}{previous}", advice::target(self.pod), self.spec.name)
    }

    pub(super) fn with_log(&self, found: Finding) -> Finding {
        let remedy = format!("{} Its log: {}", found.remedy, self.log_command());
        Finding::new(found.cause, remedy.trim_start())
    }

    /// The last known error of a container that fails or waits.
    pub(super) fn logged_error(&self) -> Option<Finding> {
        let mut lines = self.last_lines().take(LAST_LINES);
        lines.find_map(|line| self.lasting_error(line).or_else(|| self.passing_error(line)))
    }

    /// The error with which the log of a running container ends.
    pub(super) fn last_error(&self) -> Option<Finding> {
        let found = self.last_lines().take(2).find_map(|line| self.lasting_error(line));
        found.filter(|_| !self.is_previous)
    }

    fn last_lines(&self) -> impl Iterator<Item = &str> {
        self.log.unwrap_or_default().lines().rev().filter(|line| !line.trim().is_empty())
    }

    /// Errors whose cause is in the cluster's objects.
    fn lasting_error(&self, line: &str) -> Option<Finding> {
        let has = |parts: &[&str]| has_any(line, parts);
        let spec = &self.pod.spec;
        let namespace = &self.pod.metadata.namespace;
        let mount = paths(line).find_map(|path| self.mount_of(path));
        let user = self.spec.security_context.run_as_user.or(spec.security_context.run_as_user);
        let account = format!("system:serviceaccount:{namespace}:{}", spec.service_account_name);
        if has(&["forbidden"]) && has(&[&account]) {
            Some(Finding::new(
                format!(
                    "Its log says that the API server forbids a request of ServiceAccount {}",
                    spec.service_account_name
                ),
                format!(
                    "Grant it with a Role and a RoleBinding (skiffctl auth can-i --list -n {namespace} --as {account})."
                ),
            ))
        } else if has(&["kubernetes.io/serviceaccount"])
            && spec.automount_service_account_token == Some(false)
        {
            Some(Finding::new(
                "Its log misses the account's token",
                "Set automountServiceAccountToken to true.",
            ))
        } else if has(&["read-only file system"]) {
            self.read_only(mount)
        } else if has(&["permission denied"]) {
            // Databases and SSH servers deny their own users in the same words.
            let is_login = has(&["denied for ", "denied to ", "publickey"]);
            let user = user.filter(|user| *user != 0 && !is_login)?;
            let remedy = match mount {
                _ if has(&["bind", "listen"]) && !has(&["unix", ".sock"]) => "Listen on a port above 1023.".into(),
                Some(mount) => format!(
                    "Give the user access to volume {}: with the pod's securityContext.fsGroup, or for a hostPath with chown.",
                    mount.name
                ),
                None => "Give this user the files in the image, mount an emptyDir where it writes, or change runAsUser.".into(),
            };
            Some(Finding::new(
                format!("Its log says \"permission denied\", and it runs as user {user}"),
                remedy,
            ))
        } else {
            self.absent_service("Its log", &unresolved_host(line)?)
        }
    }

    /// Errors that a healthy program may print too.
    fn passing_error(&self, line: &str) -> Option<Finding> {
        let has = |parts: &[&str]| has_any(line, parts);
        let says = |error: &str, remedy: &str| {
            Some(Finding::new(format!("Its log says \"{error}\""), remedy))
        };
        let connect = format!(
            "Check the way there: skiffctl why connect {} HOST:PORT -n {}.",
            self.pod.name(),
            self.pod.metadata.namespace
        );
        let of_peer = |error| self.wrong_peer(true).or_else(|| says(error, &connect));
        if has(&["address already in use", "address in use", "eaddrinuse"]) {
            let remedy = match self.pod.containers().count() {
                _ if self.pod.spec.host_network => {
                    "Choose a port that is free on the node, or remove hostNetwork."
                }
                1 => "",
                _ => {
                    "Give each container a port of its own: the containers of a pod share one address."
                }
            };
            says("address already in use", remedy)
        } else if has(&["exec format error"]) {
            says("exec format error", WRONG_FORMAT)
        } else if line.starts_with("exec ") && has(&["no such file"]) {
            let remedy = "Check a script's first line and that it has no CRLF line ends; a binary needs its C library in the image.";
            Some(Finding::new("The program's interpreter is missing", remedy))
        } else if has(&["no such file", ": not found", "cannot find module"]) {
            let plain = || says("no such file or directory", "").filter(|_| has(&["no such file"]));
            paths(line).find_map(|path| self.hidden_file(path)).or_else(plain)
        } else if has(&["permission denied"]) {
            says("permission denied", "")
        } else if has(&["operation not permitted"]) {
            says(
                "operation not permitted",
                "Check the user and the capabilities in securityContext.",
            )
        } else if has(&["connection refused", "econnrefused"]) {
            let is_local = has(&["127.0.0.1", "localhost"]) && !self.pod.spec.host_network;
            let remedy =
                "localhost is the pod itself. Reach another pod by the name of its Service.";
            if is_local {
                says("connection refused", remedy)
            } else {
                of_peer("connection refused")
            }
        } else if unresolved_host(line).is_some()
            || has(&["service not known", "failure in name resolution"])
        {
            self.wrong_peer(true)
                .or(Some(Finding::new("Its log says that a name does not resolve", &connect)))
        } else if has(&["connection timed out", "download timed out", "i/o timeout"]) {
            of_peer("timed out")
        } else if has(&["parameter not set", "unbound variable"])
            || has(&["not set", "missing", "required", "must specify", "keyerror"])
                && names_variable(line)
        {
            Some(Finding::new("Its log asks for a variable", "Set it in the container's env."))
        } else if has(&["is a directory", "eisdir"]) {
            self.directory_for_file().or_else(|| says("is a directory", ""))
        } else if has(&["authentication failed", "access denied for user", "wrongpass", "noauth "])
        {
            let remedy = "Compare its user and password with the server's. A database keeps those of its first start in its volume.";
            self.stray_newline().or(Some(Finding::new("Its log says that a login failed", remedy)))
        } else {
            self.service_link(line).or_else(|| {
                PLAIN_ERRORS.iter().find_map(|(texts, remedy)| {
                    says(texts.iter().find(|text| has(&[text]))?, remedy)
                })
            })
        }
    }

    fn read_only(&self, mount: Option<&Mount>) -> Option<Finding> {
        let cause = "Its log says \"read-only file system\"";
        let Some(Mount { name, read_only, .. }) = mount else {
            return self.spec.security_context.read_only_root_filesystem.then(|| {
                Finding::new(
                    format!("{cause}, and it has readOnlyRootFilesystem"),
                    "Mount an emptyDir where it writes.",
                )
            });
        };
        let is_data = self.volume(name)?.data_sources().next().is_some();
        let remedy = match (is_data, read_only) {
            (true, _) => {
                "ConfigMaps and Secrets are always read-only: write to an emptyDir, or copy the files into one."
            }
            (_, true) => "Remove readOnly from the mount.",
            _ => "",
        };
        Some(Finding::new(format!("{cause} about volume {name}"), remedy))
    }

    /// Explains a missing file below a mount.
    pub(super) fn hidden_file(&self, path: &str) -> Option<Finding> {
        let Mount { name, mount_path, .. } = self.mount_of(path)?;
        Some(Finding::new(
            format!(
                "A file is missing in volume {name}, which hides what the image has in {mount_path}"
            ),
            "Put the file into the volume, choose another mountPath, or mount single files with subPath.",
        ))
    }

    /// The innermost mount that contains a path.
    pub(super) fn mount_of(&self, path: &str) -> Option<&Mount> {
        let mounts = self.spec.volume_mounts.iter();
        mounts
            .filter(|one| Path::new(path).starts_with(&one.mount_path))
            .max_by_key(|one| one.mount_path.len())
    }
}

fn paths(line: &str) -> impl Iterator<Item = &str> {
    line.rsplit([' ', '\'', '"', ':', ',']).filter(|word| word.starts_with('/'))
}

fn names_variable(line: &str) -> bool {
    let mut words = line.split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
    has_any(line, &["variable"])
        || words.any(|word| word.contains('_') && word == word.to_uppercase())
}

fn unresolved_host(line: &str) -> Option<String> {
    let line = line.to_lowercase();
    // Many programs cannot find or resolve things other than hosts.
    let is_about_dns = |text: &&&str| match **text {
        "can't find " => line.contains("server can't"),
        "can't resolve " => line.contains("nslookup"),
        "failed to resolve " => line.contains("errno"),
        _ => true,
    };
    let (_, rest) =
        BEFORE_HOST.iter().filter(is_about_dns).find_map(|text| line.split_once(text))?;
    rest.split([' ', '\'', '"', ':', '‘', '’']).find(|word| !word.is_empty()).map(str::to_owned)
}

// Released clients read the log by themselves, and find its name in the advice.
impl Step {
    /// The container whose log the advice points to, and whether that is its previous run.
    pub fn log(&self) -> Option<(&str, bool)> {
        let is_about_container = matches!(self.stage, Stage::Container | Stage::Probe);
        let advice = self.advice.as_deref().filter(|_| is_about_container)?;
        let (_, command) = advice.split_once("skiffctl logs ")?;
        let container = command.split_once(" -c ")?.1.split([' ', ')']).next()?;
        Some((container, command.contains("--previous")))
    }
}
