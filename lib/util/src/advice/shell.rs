//! Builds the parts of a command line for the user's shell: sudo, the binary, flags and quoting.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use crate::files::is_same_place;

/// The directories in which sudo looks for binaries on every Linux distribution.
const SUDO_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// The directories in which sudo looks for binaries on Debian and on distributions based on Debian.
const DEBIAN_SUDO_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// If the name of an environment variable has this suffix, messages never show the variable's
/// value.
const SECRET_VARIABLE_SUFFIX: &str = "_TOKEN";

/// A command-line flag whose value is a path, with its environment variable and its default.
#[derive(Debug, Clone, Copy)]
pub struct PathFlag {
    name: &'static str,
    variable: &'static str,
    default: &'static str,
}

/// The flag that sets the data directory of a master or a node.
pub const DATA_DIR: PathFlag =
    PathFlag { name: "--data-dir", variable: "SKIFF_DATA_DIR", default: "/var/lib/skiff" };
/// The flag that sets the directory of `skiff lab`.
pub const LAB_DIR: PathFlag =
    PathFlag { name: "--dir", variable: "SKIFF_LAB_DIR", default: "/var/lib/skiff-lab" };
/// The flag that sets the directory of `skiff learn`.
pub const LEARN_DIR: PathFlag =
    PathFlag { name: "--dir", variable: "SKIFF_LEARN_DIR", default: "/var/lib/skiff-learn" };
/// The flag that sets the path of Docker's socket.
pub const DOCKER_SOCKET: PathFlag = PathFlag {
    name: "--docker-socket",
    variable: "SKIFF_DOCKER_SOCKET",
    default: "/var/run/docker.sock",
};

impl PathFlag {
    /// Returns the path that is used if neither the flag nor its environment variable is set.
    pub fn default_path(self) -> &'static Path {
        Path::new(self.default)
    }

    /// Formats this flag with the value `path`, for appending to a suggested command, such as
    /// `" --dir /tmp/lab"`. The result is empty if the command would use `path` by default.
    ///
    /// The flag is needed even if its environment variable, such as `SKIFF_LAB_DIR`, contains
    /// `path`. That variable is not set under sudo or in a new terminal.
    pub fn with(self, path: &Path) -> String {
        let path = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
        let is_overridden =
            env::var_os(self.variable).is_some_and(|value| Path::new(&value) != path);
        match path == self.default_path() && !is_overridden {
            true => String::new(),
            false => format!(" {} {}", self.name, quote(&path)),
        }
    }
}

/// Quotes a text if necessary, so that a shell reads it as a single word.
pub fn quote(word: impl AsRef<OsStr>) -> String {
    let text = word.as_ref().to_string_lossy();
    let is_plain = text
        .chars()
        .all(|character| character.is_alphanumeric() || "/._-,:=@+%".contains(character));
    match is_plain && !text.is_empty() {
        true => text.into_owned(),
        false => format!("'{}'", text.replace('\'', r"'\''")),
    }
}

/// Whether this process runs as root.
pub fn is_root() -> bool {
    nix::unistd::Uid::effective().is_root()
}

/// Returns the name of the user who started this process with sudo, if any. Returns `None` if the
/// process was started from a root shell, such as that of `sudo -i`.
pub fn sudo_user() -> Option<String> {
    let is_root_shell = env::var("SUDO_COMMAND").is_ok_and(|command| !command.contains("skiff"));
    let user = env::var("SUDO_USER").ok()?;
    let was_started_with_sudo =
        is_root() && !is_root_shell && !matches!(user.as_str(), "" | "root");
    was_started_with_sudo.then_some(user)
}

/// Returns true if the user's shell does not run as root, so that privileged commands need sudo.
pub fn needs_sudo() -> bool {
    !is_root() || sudo_user().is_some()
}

/// Returns the path of the `skiff` or `skiffctl` binary that was installed together with the
/// running binary. Returns only `name` if there is no such file.
pub fn program(name: &str) -> PathBuf {
    let current_exe = env::current_exe().unwrap_or_default();
    // Treat the running binary as `skiff` unless its file is called `skiffctl`. The file need not
    // be called `skiff`, because a downloaded binary may have a version number in its name.
    let is_current_exe = name == "skiff" && !current_exe.ends_with("skiffctl");
    let file = if is_current_exe { current_exe } else { current_exe.with_file_name(name) };
    if file.is_absolute() && file.exists() { file } else { name.into() }
}

/// Returns the word that the user must type to run the binary `program`: its name or its full path.
pub fn as_user(program: &Path) -> String {
    name_or_full_path(program, &env::var_os("PATH").unwrap_or_default())
}

/// Returns the words that the user must type to run the binary `program` as root.
pub fn as_root(program: &Path) -> String {
    if !needs_sudo() {
        return as_user(program);
    }
    // Under sudo, `KUBECONFIG` is set only if the user has passed it on explicitly.
    let passed_variables = env::vars_os().filter(|(name, _)| name == "KUBECONFIG" && is_root());
    sudo_command_line(passed_variables, &name_or_path_for_sudo(program), [])
}

/// Returns the command line that runs the current command again with sudo. Sudo removes environment
/// variables, so the line sets the `SKIFF_*` variables and the variables in `further` again.
pub fn repeat_with_sudo(further: &[&str]) -> String {
    let is_passed_on = |name: &str| name.starts_with("SKIFF_") || further.contains(&name);
    let variables = env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed_on));
    sudo_command_line(
        variables,
        &name_or_path_for_sudo(&program("skiff")),
        shown_arguments(env::args_os().skip(1)),
    )
}

/// Returns the user's command-line arguments in the form in which a message may show them.
///
/// If the output is not a terminal, it may end up in a log or a report. The word TOKEN then
/// replaces the value of `--token`, and also the secret in `skiff token create ID.SECRET`.
pub fn shown_arguments(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    match io::stdout().is_terminal() && io::stderr().is_terminal() {
        true => arguments.into_iter().collect(),
        false => redact_tokens(arguments),
    }
}

fn redact_tokens(arguments: impl IntoIterator<Item = OsString>) -> Vec<OsString> {
    let mut shown = Vec::new();
    let mut is_token_flag = false;
    for word in arguments {
        let follows_flag = std::mem::replace(&mut is_token_flag, word == "--token");
        shown.push(match word.as_encoded_bytes().starts_with(b"--token=") {
            true => "--token=TOKEN".into(),
            false if follows_flag || is_join_secret(&word) => "TOKEN".into(),
            false => word,
        });
    }
    shown
}

/// Returns true if a word looks like the secret of a join token, such as `abcdef.0123456789abcdef`.
fn is_join_secret(word: &OsStr) -> bool {
    let is_part = |part: &str, length: usize| {
        part.len() == length
            && part.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit())
    };
    let parts = word.to_str().and_then(|word| word.split_once('.'));
    parts.is_some_and(|(id, secret)| is_part(id, 6) && is_part(secret, 16))
}

fn sudo_command_line(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
    program: &str,
    arguments: impl IntoIterator<Item = OsString>,
) -> String {
    let mut words = vec!["sudo".to_owned()];
    for (name, value) in variables {
        match name.as_encoded_bytes().ends_with(SECRET_VARIABLE_SUFFIX.as_bytes()) {
            true => words.insert(1, format!("--preserve-env={}", quote(name))),
            false => words.push(format!("{}={}", quote(name), quote(value))),
        }
    }
    words.push(program.to_owned());
    words.extend(arguments.into_iter().map(quote));
    words.join(" ")
}

fn name_or_path_for_sudo(program: &Path) -> String {
    let is_debian = Path::new("/etc/debian_version").exists();
    name_or_full_path(program, OsStr::new(if is_debian { DEBIAN_SUDO_PATH } else { SUDO_PATH }))
}

/// Returns only the file name of `program` if a search in the directories of `search_path` finds
/// that binary. Otherwise, returns the full path.
fn name_or_full_path(program: &Path, search_path: &OsStr) -> String {
    let name = program.file_name().unwrap_or_default();
    let first_match =
        env::split_paths(search_path).map(|dir| dir.join(name)).find(|file| file.is_file());
    // The short name is enough if the search path leads to `program` or to the running binary. The
    // second case occurs in the shell of `skiff learn`, where `skiffctl` is a link to `skiff`.
    let current_exe = env::current_exe().unwrap_or_default();
    match first_match
        .is_some_and(|file| is_same_place(&file, program) || is_same_place(&file, &current_exe))
    {
        true => quote(name),
        false => quote(program),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_quoted_word_back() {
        for word in ["plain", "", "a b", "it's", "$HOME", "~", "*", "a\nb", "`id`", "#", "a;b", "ü"]
        {
            let script = format!("set -- {}; printf %s \"$#$1\"", quote(word));
            let output = std::process::Command::new("sh").args(["-c", &script]).output().unwrap();
            assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("1{word}"));
        }
    }

    #[test]
    fn the_line_for_sudo_has_arguments_and_variables_but_no_token() {
        let variables = [("SKIFF_LAB_DIR", "/my lab"), ("SKIFF_TOKEN", "secret")];
        let variables = variables.map(|(name, value)| (name.into(), value.into()));
        let arguments = ["lab", "exec", "node-1", "--", "echo", "a b"].map(OsString::from);
        assert_eq!(
            sudo_command_line(variables, "skiff", arguments),
            "sudo --preserve-env=SKIFF_TOKEN SKIFF_LAB_DIR='/my lab' skiff lab exec node-1 -- \
             echo 'a b'"
        );
        let line =
            sudo_command_line([("SKIFF_GATEWAY_TOKEN".into(), "secret".into())], "skiff", []);
        assert_eq!(line, "sudo --preserve-env=SKIFF_GATEWAY_TOKEN skiff");
    }

    #[test]
    fn a_name_stands_only_for_the_file_that_a_search_finds() {
        for (program, path, expected) in [
            ("/bin/sh", "/nonexistent:/bin", "sh"),
            ("/bin/sh", "/nonexistent", "/bin/sh"),
            ("/other copy/sh", "/bin", "'/other copy/sh'"),
        ] {
            assert_eq!(name_or_full_path(Path::new(program), OsStr::new(path)), expected);
        }
    }

    #[test]
    fn only_the_default_path_needs_no_flag() {
        let flag = PathFlag { variable: "SKIFF_NEVER_SET", ..DATA_DIR };
        assert_eq!(flag.with(Path::new("/var/lib/skiff/")), "");
        assert_eq!(flag.with(Path::new("/a b")), " --data-dir '/a b'");
        assert!(flag.with(Path::new("relative")).starts_with(" --data-dir "));
        let overridden = PathFlag { variable: "PATH", ..DATA_DIR };
        assert_eq!(overridden.with(Path::new("/var/lib/skiff")), " --data-dir /var/lib/skiff");
    }

    #[test]
    fn the_value_of_the_token_flag_is_replaced() {
        let given = ["--token", "secret", "--token=secret", "agent"].map(OsString::from);
        assert_eq!(redact_tokens(given), ["--token", "TOKEN", "--token=TOKEN", "agent"]);
        let given = ["abcdef.0123456789abcdef", "backup.tar"].map(OsString::from);
        assert_eq!(redact_tokens(given), ["TOKEN", "backup.tar"]);
    }
}
