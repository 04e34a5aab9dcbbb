//! Words of a command line for the user's shell: sudo, the program, flags and quotes.

use std::env;
use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};

use skiff_files::is_same_place;

/// The directories that sudo searches on every distribution.
const SUDO_PATH: &str = "/usr/sbin:/usr/bin:/sbin:/bin";
/// Those on Debian and its descendants.
const DEBIAN_SUDO_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";
/// The ending of the variables whose values appear in no message.
const SECRET_VARIABLE_SUFFIX: &str = "_TOKEN";

/// A flag whose value is a path.
#[derive(Debug, Clone, Copy)]
pub struct PathFlag {
    name: &'static str,
    variable: &'static str,
    default: &'static str,
}

/// The data directory of a master or a node.
pub const DATA_DIR: PathFlag =
    PathFlag { name: "--data-dir", variable: "SKIFF_DATA_DIR", default: "/var/lib/skiff" };
/// The directory of `skiff lab`.
pub const LAB_DIR: PathFlag =
    PathFlag { name: "--dir", variable: "SKIFF_LAB_DIR", default: "/var/lib/skiff-lab" };
/// The directory of `skiff learn`.
pub const LEARN_DIR: PathFlag =
    PathFlag { name: "--dir", variable: "SKIFF_LEARN_DIR", default: "/var/lib/skiff-learn" };
/// Docker's socket.
pub const DOCKER_SOCKET: PathFlag = PathFlag {
    name: "--docker-socket",
    variable: "SKIFF_DOCKER_SOCKET",
    default: "/var/run/docker.sock",
};

impl PathFlag {
    /// The path without the flag and its variable.
    pub fn default_path(self) -> &'static Path {
        Path::new(self.default)
    }

    /// A space and the flag with this path, or nothing if a command finds the path by itself.
    /// The variable cannot stand in for the flag, because sudo and a new terminal lack it.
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

/// A text as one word of a shell.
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

/// The user who has started this program with sudo. A root shell from `sudo -i` does not count.
pub fn sudo_user() -> Option<String> {
    let is_root_shell = env::var("SUDO_COMMAND").is_ok_and(|command| !command.contains("skiff"));
    let user = env::var("SUDO_USER").ok()?;
    let was_started_with_sudo =
        is_root() && !is_root_shell && !matches!(user.as_str(), "" | "root");
    was_started_with_sudo.then_some(user)
}

/// Whether the user's shell is not root's.
pub fn needs_sudo() -> bool {
    !is_root() || sudo_user().is_some()
}

/// The file of `skiff` or `skiffctl` that belongs to the running program.
pub fn program(name: &str) -> PathBuf {
    let current_exe = env::current_exe().unwrap_or_default();
    // A download may have a version in its name.
    let is_current_exe = name == "skiff" && !current_exe.ends_with("skiffctl");
    let file = if is_current_exe { current_exe } else { current_exe.with_file_name(name) };
    if file.is_absolute() && file.exists() { file } else { name.into() }
}

/// The word that starts a program in the user's shell.
pub fn as_user(program: &Path) -> String {
    name_or_full_path(program, &env::var_os("PATH").unwrap_or_default())
}

/// The words that start a program as root from the user's shell.
pub fn as_root(program: &Path) -> String {
    if !needs_sudo() {
        return as_user(program);
    }
    // Under sudo, the variable is there only if the user has passed it on.
    let passed_variables = env::vars_os().filter(|(name, _)| name == "KUBECONFIG" && is_root());
    sudo_command_line(passed_variables, &name_or_path_for_sudo(program), [])
}

/// This process's command line with sudo. Sudo drops variables, so the line sets those of Skiff
/// and the `further` ones again.
pub fn repeat_with_sudo(further: &[&str]) -> String {
    let is_passed_on = |name: &str| name.starts_with("SKIFF_") || further.contains(&name);
    let variables = env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_passed_on));
    sudo_command_line(
        variables,
        &name_or_path_for_sudo(&program("skiff")),
        shown_arguments(env::args_os().skip(1)),
    )
}

/// The user's arguments for a message. Unless the output goes to a terminal, it may end up in a log
/// or a report, so the word TOKEN replaces the value of `--token`, and the secret of `skiff token
/// create ID.SECRET`.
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

/// Whether a word has the form `abcdef.0123456789abcdef`.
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

/// The program's name if a search in `search_path` finds this file, or else its whole path.
fn name_or_full_path(program: &Path, search_path: &OsStr) -> String {
    let name = program.file_name().unwrap_or_default();
    let first_match =
        env::split_paths(search_path).map(|dir| dir.join(name)).find(|file| file.is_file());
    // In a lesson's shell, `skiffctl` is a link to `skiff`.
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
            "sudo --preserve-env=SKIFF_TOKEN SKIFF_LAB_DIR='/my lab' skiff lab exec node-1 -- echo 'a b'"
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
