//! Creates a lesson's lab and runs the lesson's scripts.
//!
//! Every child process gets the lesson's lab and kubeconfig, and none of the user's `SKIFF_…`
//! variables. This keeps a script from reaching another cluster by accident.

use std::ffi::{OsStr, OsString};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, bail, ensure};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use skiff_util::files::remove_tree;

use crate::learn::lesson::{CHECK_SCRIPT, Lesson, MANIFESTS_FILE, SETUP_SCRIPT};

/// The shell functions that every script of a lesson can call.
const SHELL_LIBRARY: &str = include_str!("../../../../lessons/lib.sh");
/// The start-up file of the Bash shell that `skiff learn shell` opens. It first runs the user's
/// `~/.bashrc`, which often selects the user's own cluster. So it then points `KUBECONFIG` and
/// Skiff's environment variables at the lesson's cluster again.
const BASHRC: &str = r#"[ ! -r ~/.bashrc ] || . ~/.bashrc
for name in "${!SKIFF_@}" "${!HELM_KUBE@}" HELM_NAMESPACE; do [ "$name" = SKIFF_DOCKER_SOCKET ] || unset "$name"; done
unalias kubectl skiff skiffctl 2>/dev/null
export SKIFF_LEARN_DIR=$LESSONS_DIR SKIFF_LAB_DIR=$LESSONS_DIR/lab
export KUBECONFIG=$SKIFF_LAB_DIR/admin.kubeconfig PATH=$LESSONS_DIR/bin:$PATH:$LESSONS_DIR/fallback
PS1="(lesson) $PS1"
"#;
/// The time after which a script or command is killed.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(300);

pub(crate) struct LessonRunner {
    /// The absolute path of `--dir`.
    pub dir: PathBuf,
    pub docker_socket: PathBuf,
    /// The path of the `skiff` binary.
    pub program: PathBuf,
    /// Whether `skiff learn test` is running. A lesson may provide files for the learner to edit.
    /// In a test, the scripts get a fresh copy of these files instead of the learner's edited copy.
    /// The fresh copy is removed together with the lab.
    pub is_test: bool,
}

/// The exit status and the output of a finished script or command.
pub(crate) struct CommandOutput {
    pub status: ExitStatus,
    /// The combined standard output and standard error.
    pub text: String,
}

impl CommandOutput {
    /// Returns the output if the command succeeded. Otherwise returns an error that contains the
    /// output.
    pub(crate) fn require_success(self, what: &str) -> anyhow::Result<String> {
        let text = self.text.trim_start_matches("skiff: error: ");
        let gap = if text.contains('\n') { "\n" } else { " " };
        ensure!(self.status.success(), "{what} failed ({}):{gap}{text}", self.status);
        Ok(self.text)
    }
}

impl LessonRunner {
    pub(crate) fn lab_dir(&self) -> PathBuf {
        self.dir.join("lab")
    }

    pub(crate) fn kubeconfig_path(&self) -> PathBuf {
        self.lab_dir().join("admin.kubeconfig")
    }

    /// Returns the path of the copy of the lesson's folder. The lesson's scripts run in this copy.
    pub(crate) fn lesson_copy_dir(&self) -> PathBuf {
        self.dir.join("run/lesson")
    }

    /// A lesson may provide files for editing. Returns the directory with the learner's copy of
    /// these files. The directory has the lesson's name. If another lesson of the same name already
    /// uses `NAME`, this lesson gets `NAME-2`, and so on. A lesson from a folder is identified by
    /// its path, so a moved folder counts as another lesson.
    pub(crate) fn learner_files_dir(&self, lesson: &Lesson) -> PathBuf {
        let work = self.dir.join(if self.is_test { "run/work" } else { "work" });
        let mut files = work.join(lesson.name());
        let mut number = 1;
        while fs::read_to_string(lesson_id_file_path(&files)).is_ok_and(|id| id != lesson.id) {
            number += 1;
            files = work.join(format!("{}-{number}", lesson.name()));
        }
        files
    }

    pub(crate) async fn remove_lab(&self) -> anyhow::Result<()> {
        let mut down = self.command_in_lesson_env(&self.program)?;
        down.args(["lab", "down"]);
        run_to_completion(down).await?.require_success("`skiff lab down`")?;
        // If the user has added other clusters to the lab's kubeconfig, `skiff lab down` keeps that
        // file under a name that starts with `kept-`. Move such files out of the lab's directory,
        // which is deleted below.
        for entry in fs::read_dir(self.lab_dir()).into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(b"kept-") {
                let kept = self.dir.join(entry.file_name());
                skiff_util::files::rename(&entry.path(), &kept)?;
                eprintln!("skiff: your entries in admin.kubeconfig are now in {}", kept.display());
            }
        }
        // Remove the whole directory, so that no setting or saved state affects the next lesson.
        remove_tree(&self.lab_dir())?;
        Ok(remove_tree(&self.dir.join("run"))?)
    }

    pub(crate) async fn replace_lab(&self, lesson: &Lesson) -> anyhow::Result<()> {
        self.remove_lab().await?;
        let mut up = self.command_in_lesson_env(&self.program)?;
        up.args(["lab", "up"]).args(lesson.settings.lab_flags());
        up.arg("--docker-socket").arg(&self.docker_socket);
        run_to_completion(up).await?.require_success("`skiff lab up`").map(drop)
    }

    /// Prepares a new lab for a lesson's exercise: writes the lesson's files, applies its
    /// `setup.yaml`, and runs its `setup.sh`.
    pub(crate) async fn set_up(&self, lesson: &Lesson) -> anyhow::Result<()> {
        self.write_lesson_files(lesson)?;
        // Scripts use a copy of the kubeconfig, because the learner may change the namespace or the
        // user in the original.
        fs::copy(self.kubeconfig_path(), self.dir.join("run/kubeconfig"))?;
        if lesson.has_nonempty_file(MANIFESTS_FILE) {
            let mut apply = self.command_in_lesson_env("skiffctl")?;
            apply.args(["apply", "-f", MANIFESTS_FILE]).current_dir(self.lesson_copy_dir());
            run_to_completion(apply).await?.require_success(MANIFESTS_FILE)?;
        }
        if lesson.has_nonempty_file(SETUP_SCRIPT) {
            self.run_script(lesson, SETUP_SCRIPT).await?.require_success(SETUP_SCRIPT)?;
        }
        Ok(())
    }

    /// Runs the lesson's check repeatedly, until the check passes or `timeout` has elapsed.
    pub(crate) async fn run_check(
        &self,
        lesson: &Lesson,
        timeout: Duration,
    ) -> anyhow::Result<CommandOutput> {
        let begun = tokio::time::Instant::now();
        loop {
            let report = self.run_script(lesson, CHECK_SCRIPT).await?;
            // The shell exits with these codes after a syntax error, or if it cannot run a command.
            if matches!(report.status.code(), Some(2 | 126 | 127)) {
                bail!(
                    "the lesson's {CHECK_SCRIPT} is broken ({}):\n{}",
                    report.status,
                    report.text
                );
            }
            if report.status.success() || begun.elapsed() >= timeout {
                return Ok(report);
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Runs one of the lesson's scripts, after loading the shell library. The script stops at the
    /// first command that fails.
    pub(crate) async fn run_script(
        &self,
        lesson: &Lesson,
        name: &str,
    ) -> anyhow::Result<CommandOutput> {
        self.write_lesson_files(lesson)?;
        let first_line = lesson.file_text(name).lines().next().unwrap_or_default();
        let is_bash = first_line.starts_with("#!") && first_line.contains("bash");
        let mut shell = self.command_in_lesson_env(if is_bash { "bash" } else { "sh" })?;
        shell.args(["-ec", r#". ../lib.sh; . "./$0""#, name]).current_dir(self.lesson_copy_dir());
        shell
            .env("KUBECONFIG", self.dir.join("run/kubeconfig"))
            .env("FILES", self.learner_files_dir(lesson));
        run_to_completion(shell).await.context(name.to_owned())
    }

    /// Replaces this process with the command in `words`, or with Bash if `words` is empty. Returns
    /// only if that fails.
    pub(crate) fn exec_command_or_shell(&self, words: &[OsString]) -> anyhow::Result<()> {
        let startup = self.dir.join("run/bashrc");
        ensure_file(&startup, BASHRC.as_bytes())?;
        let bash = "bash".into();
        let flags = ["--rcfile".into(), startup.into()];
        let (program, arguments) = words.split_first().unwrap_or((&bash, &flags));
        let error = self
            .command_in_lesson_env(program)?
            .args(arguments)
            .env("LESSONS_DIR", &self.dir)
            .exec();
        bail!("cannot run {}: {error}", program.display())
    }

    /// Writes the files and programs that the lesson's scripts use. Also writes the files for the
    /// learner to edit, but only if they are missing. This keeps the learner's edits.
    fn write_lesson_files(&self, lesson: &Lesson) -> anyhow::Result<()> {
        for (path, content) in &lesson.files {
            ensure_file(&self.lesson_copy_dir().join(path), content)?;
        }
        let files = self.learner_files_dir(lesson);
        ensure_file(&lesson_id_file_path(&files), lesson.id.as_bytes())?;
        fs::create_dir_all(&files)?;
        for (path, content) in lesson.files_for_learner() {
            let path = files.join(path);
            if !path.exists() {
                ensure_file(&path, content)?;
            }
        }
        ensure_file(&self.dir.join("run/lib.sh"), SHELL_LIBRARY.replace('\r', "").as_bytes())?;
        ensure_file(&self.dir.join("fallback/kubectl"), b"#!/bin/sh\nexec skiffctl \"$@\"\n")?;
        fs::create_dir_all(self.dir.join("bin"))?;
        for link in ["bin/skiff", "bin/skiffctl"].map(|name| self.dir.join(name)) {
            if !fs::read_link(&link).is_ok_and(|target| target == self.program) {
                remove_tree(&link)?;
                symlink(&self.program, link)?;
            }
        }
        Ok(())
    }

    fn command_in_lesson_env(&self, program: impl AsRef<OsStr>) -> anyhow::Result<Command> {
        let mut command = Command::new(program);
        for (name, _) in env::vars_os() {
            // Keep these two variables, because they do not set flags. They specify which ports of
            // Skiff's container are published on its host.
            let is_kept = name == "SKIFF_LOCAL_PORTS" || name == "SKIFF_PUBLISHED_PORTS";
            // Helm's variables would override the lesson's kubeconfig.
            let is_helm_variable =
                name.as_encoded_bytes().starts_with(b"HELM_KUBE") || name == "HELM_NAMESPACE";
            if is_helm_variable || (name.as_encoded_bytes().starts_with(b"SKIFF_") && !is_kept) {
                command.env_remove(name);
            }
        }
        // The lesson's shell runs as root, so Skiff's advice must not suggest commands for the user
        // who ran sudo.
        command.env_remove("SUDO_USER");
        let mut path = vec![self.dir.join("bin")];
        path.extend(crate::learn::image::search_path());
        path.push(self.dir.join("fallback"));
        command.env(
            "PATH",
            env::join_paths(path).context(
                "cannot add the directory of --dir to PATH; give --dir a path that contains no \
                 colon",
            )?,
        );
        command.env("KUBECONFIG", self.kubeconfig_path()).env("SKIFF_LAB_DIR", self.lab_dir());
        command.env("SKIFF_LEARN_DIR", &self.dir).env("SKIFF_DOCKER_SOCKET", &self.docker_socket);
        Ok(command)
    }
}

/// Returns the path of the file that stores a lesson's id. `files` is the directory with the files
/// that the learner edits in this lesson. The id file is outside `files`, so it is kept if the
/// learner deletes that directory.
fn lesson_id_file_path(files: &Path) -> PathBuf {
    files.with_file_name(".lessons").join(files.file_name().unwrap_or_default())
}

/// Writes a file, unless the file already has this content. A script is made executable.
fn ensure_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    let is_script =
        content.starts_with(b"#!") || path.extension().is_some_and(|extension| extension == "sh");
    let mode = fs::Permissions::from_mode(if is_script { 0o755 } else { 0o644 });
    let write = || {
        if let Some(dir) = path.parent() {
            fs::create_dir_all(dir)?;
        }
        fs::write(path, content)?;
        fs::set_permissions(path, mode)
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Runs a command until it exits. After a time-out, or if this future is dropped, the command is
/// killed together with its children.
async fn run_to_completion(mut command: Command) -> anyhow::Result<CommandOutput> {
    // Collect the output in a file and not in a pipe, because a background job would keep a pipe
    // open.
    let output = tempfile::tempfile().context("cannot make a temporary file")?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
    command.process_group(0);
    let failed = format!("cannot run {}", command.get_program().display());
    let mut group =
        ProcessGroupGuard(tokio::process::Command::from(command).spawn().context(failed)?);
    let ended = tokio::time::timeout(COMMAND_TIMEOUT, group.0.wait()).await;

    // Keep only the last 64 KiB of the output, because a failure is reported at the end.
    let size = output.metadata()?.len();
    let from = size.saturating_sub(64 << 10);
    let mut text = vec![0; (size - from) as usize];
    output.read_exact_at(&mut text, from)?;
    let text = String::from_utf8_lossy(&text).trim_end().to_owned();
    let Ok(status) = ended else {
        bail!(
            "the command was stopped because it did not finish within {} seconds\n{text}",
            COMMAND_TIMEOUT.as_secs()
        )
    };
    Ok(CommandOutput { status: status?, text })
}

/// A child process that leads a process group. Dropping this value kills the whole group if the
/// child is still running.
struct ProcessGroupGuard(tokio::process::Child);

impl Drop for ProcessGroupGuard {
    fn drop(&mut self) {
        // `id` returns `None` after the child has exited and was waited for.
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::learn::lesson::{LessonFiles, PAGE_FILE, SOLUTION_SCRIPT};

    fn test_runner(dir: &Path) -> LessonRunner {
        LessonRunner {
            dir: dir.join("a b"),
            docker_socket: "".into(),
            program: "/bin/false".into(),
            is_test: false,
        }
    }

    #[test]
    fn lessons_of_one_name_keep_their_own_handouts() {
        let dir = tempfile::tempdir().unwrap();
        let runner = test_runner(dir.path());
        for (id, folder) in [("/one/x", "x"), ("/two/x", "x-2"), ("x", "x-3"), ("/two/x", "x-2")] {
            let files = LessonFiles::from([("files/a".into(), id.into())]);
            let lesson = Lesson { id: id.into(), files, ..Lesson::default() };
            runner.write_lesson_files(&lesson).unwrap();
            assert_eq!(runner.learner_files_dir(&lesson), runner.dir.join("work").join(folder));
            assert_eq!(
                fs::read_to_string(runner.learner_files_dir(&lesson).join("a")).unwrap(),
                id
            );
        }
    }

    #[tokio::test]
    async fn a_check_passes_fails_or_is_broken() {
        let dir = tempfile::tempdir().unwrap();
        let runner = test_runner(dir.path());
        for (check, expected) in [
            ("expect one true; expect two true", Some((true, "✓ one\n✓ two"))),
            ("expect one fail no; expect two true", Some((false, "✗ one\n    no"))),
            ("f() { false; true; }; expect early f", Some((false, "✗ early"))),
            ("expect unread is pod/a .spec ''", Some((false, "✗ unread"))),
            ("false\ntrue", Some((false, ""))),
            ("#!/usr/bin/env bash\n[[ -d $FILES ]]", Some((true, ""))),
            ("expect one no-such-command", None),
            ("if true", None),
        ] {
            let files =
                [(PAGE_FILE, "# A\nTask"), (CHECK_SCRIPT, check), (SOLUTION_SCRIPT, "true")];
            let files = files.map(|(name, text)| (name.into(), text.into()));
            let lesson = Lesson::parse("a".into(), files.into()).unwrap();
            let report = runner.run_check(&lesson, Duration::ZERO).await.ok();
            let observed =
                report.as_ref().map(|report| (report.status.success(), report.text.as_str()));
            assert_eq!(observed, expected, "{check}");
        }
    }
}
