//! Makes a lesson's lab and runs its scripts.
//!
//! Every child gets the lesson's lab and kubeconfig, and none of the user's `SKIFF_…`
//! variables, so that no script reaches another cluster by accident.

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
use skiff_files::remove_tree;

use crate::lesson::{CHECK, Lesson, MANIFESTS, SETUP};

/// Functions for the scripts.
const LIBRARY: &str = include_str!("../../../lessons/lib.sh");
/// Start-up of the learner's shell. Their own files often point at their own cluster.
const BASHRC: &str = r#"[ ! -r ~/.bashrc ] || . ~/.bashrc
for name in "${!SKIFF_@}" "${!HELM_KUBE@}" HELM_NAMESPACE; do [ "$name" = SKIFF_DOCKER_SOCKET ] || unset "$name"; done
unalias kubectl skiff skiffctl 2>/dev/null
export SKIFF_LEARN_DIR=$LESSONS_DIR SKIFF_LAB_DIR=$LESSONS_DIR/lab
export KUBECONFIG=$SKIFF_LAB_DIR/admin.kubeconfig PATH=$LESSONS_DIR/bin:$PATH:$LESSONS_DIR/fallback
PS1="(lesson) $PS1"
"#;
/// Time-out of a script or command.
const LIMIT: Duration = Duration::from_secs(300);

pub(crate) struct Runner {
    /// The absolute path of `--dir`.
    pub dir: PathBuf,
    pub docker_socket: PathBuf,
    /// The program `skiff`.
    pub program: PathBuf,
    /// Whether scripts get fresh handouts, which end with the lab, in place of the learner's.
    pub is_test: bool,
}

/// The end of a script or command.
pub(crate) struct Report {
    pub status: ExitStatus,
    /// Its stdout and stderr.
    pub text: String,
}

impl Report {
    pub(crate) fn ok(self, what: &str) -> anyhow::Result<String> {
        let text = self.text.trim_start_matches("skiff: error: ");
        let gap = if text.contains('\n') { "\n" } else { " " };
        ensure!(self.status.success(), "{what} failed ({}):{gap}{text}", self.status);
        Ok(self.text)
    }
}

impl Runner {
    pub(crate) fn lab(&self) -> PathBuf {
        self.dir.join("lab")
    }

    pub(crate) fn kubeconfig(&self) -> PathBuf {
        self.lab().join("admin.kubeconfig")
    }

    /// The copy of the lesson's folder in which its scripts run.
    pub(crate) fn copy(&self) -> PathBuf {
        self.dir.join("run/lesson")
    }

    /// The learner's files. A lesson whose name another one has used gets `NAME-2`, and so on.
    /// A teacher's lesson is known by its path, so a moved folder counts as another lesson.
    pub(crate) fn files(&self, lesson: &Lesson) -> PathBuf {
        let work = self.dir.join(if self.is_test { "run/work" } else { "work" });
        let mut files = work.join(lesson.name());
        let mut number = 1;
        while fs::read_to_string(owner_file(&files)).is_ok_and(|id| id != lesson.id) {
            number += 1;
            files = work.join(format!("{}-{number}", lesson.name()));
        }
        files
    }

    pub(crate) async fn remove_lab(&self) -> anyhow::Result<()> {
        let mut down = self.command(&self.program)?;
        down.args(["lab", "down"]);
        finish(down).await?.ok("`skiff lab down`")?;
        // That command keeps a kubeconfig to which the learner has added other clusters.
        for entry in fs::read_dir(self.lab()).into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes().starts_with(b"kept-") {
                let kept = self.dir.join(entry.file_name());
                skiff_files::rename(&entry.path(), &kept)?;
                eprintln!("skiff: your entries in admin.kubeconfig are now in {}", kept.display());
            }
        }
        // No setting or saved state may reach the next lesson.
        remove_tree(&self.lab())?;
        Ok(remove_tree(&self.dir.join("run"))?)
    }

    pub(crate) async fn replace_lab(&self, lesson: &Lesson) -> anyhow::Result<()> {
        self.remove_lab().await?;
        let mut up = self.command(&self.program)?;
        up.args(["lab", "up"]).args(lesson.settings.lab_flags());
        up.arg("--docker-socket").arg(&self.docker_socket);
        finish(up).await?.ok("`skiff lab up`").map(drop)
    }

    /// Brings a new lab into the state in which the task begins.
    pub(crate) async fn set_up(&self, lesson: &Lesson) -> anyhow::Result<()> {
        self.unpack(lesson)?;
        // The learner may change the namespace or user of the original.
        fs::copy(self.kubeconfig(), self.dir.join("run/kubeconfig"))?;
        if lesson.has(MANIFESTS) {
            let mut apply = self.command("skiffctl")?;
            apply.args(["apply", "-f", MANIFESTS]).current_dir(self.copy());
            finish(apply).await?.ok(MANIFESTS)?;
        }
        if lesson.has(SETUP) {
            self.script(lesson, SETUP).await?.ok(SETUP)?;
        }
        Ok(())
    }

    /// Repeats the check until it passes or `timeout` is over.
    pub(crate) async fn check(&self, lesson: &Lesson, timeout: Duration) -> anyhow::Result<Report> {
        let begun = tokio::time::Instant::now();
        loop {
            let report = self.script(lesson, CHECK).await?;
            // The shell's codes for bad syntax and for commands that it cannot run.
            if matches!(report.status.code(), Some(2 | 126 | 127)) {
                bail!("the lesson's {CHECK} is broken ({}):\n{}", report.status, report.text);
            }
            if report.status.success() || begun.elapsed() >= timeout {
                return Ok(report);
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
    }

    /// Runs a script after the library. It ends at the first command that fails.
    pub(crate) async fn script(&self, lesson: &Lesson, name: &str) -> anyhow::Result<Report> {
        self.unpack(lesson)?;
        let first = lesson.text(name).lines().next().unwrap_or_default();
        let is_bash = first.starts_with("#!") && first.contains("bash");
        let mut shell = self.command(if is_bash { "bash" } else { "sh" })?;
        shell.args(["-ec", r#". ../lib.sh; . "./$0""#, name]).current_dir(self.copy());
        shell.env("KUBECONFIG", self.dir.join("run/kubeconfig")).env("FILES", self.files(lesson));
        finish(shell).await.context(name.to_owned())
    }

    /// Replaces this process by a command or a shell. Returns only if that fails.
    pub(crate) fn enter(&self, words: &[OsString]) -> anyhow::Result<()> {
        let startup = self.dir.join("run/bashrc");
        ensure_file(&startup, BASHRC.as_bytes())?;
        let bash = "bash".into();
        let flags = ["--rcfile".into(), startup.into()];
        let (program, arguments) = words.split_first().unwrap_or((&bash, &flags));
        let error = self.command(program)?.args(arguments).env("LESSONS_DIR", &self.dir).exec();
        bail!("cannot run {}: {error}", program.display())
    }

    /// Writes the files and programs that scripts use. The learner's edits stay.
    fn unpack(&self, lesson: &Lesson) -> anyhow::Result<()> {
        for (path, content) in &lesson.files {
            ensure_file(&self.copy().join(path), content)?;
        }
        let files = self.files(lesson);
        ensure_file(&owner_file(&files), lesson.id.as_bytes())?;
        fs::create_dir_all(&files)?;
        for (path, content) in lesson.handouts() {
            let path = files.join(path);
            if !path.exists() {
                ensure_file(&path, content)?;
            }
        }
        ensure_file(&self.dir.join("run/lib.sh"), LIBRARY.replace('\r', "").as_bytes())?;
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

    fn command(&self, program: impl AsRef<OsStr>) -> anyhow::Result<Command> {
        let mut command = Command::new(program);
        for (name, _) in env::vars_os() {
            // These two are no flags. They tell which ports of Skiff's container its host reaches.
            let is_kept = name == "SKIFF_LOCAL_PORTS" || name == "SKIFF_PUBLISHED_PORTS";
            // Helm prefers these variables to the kubeconfig.
            let is_helms =
                name.as_encoded_bytes().starts_with(b"HELM_KUBE") || name == "HELM_NAMESPACE";
            if is_helms || (name.as_encoded_bytes().starts_with(b"SKIFF_") && !is_kept) {
                command.env_remove(name);
            }
        }
        // Advice in the lesson's shell is for root.
        command.env_remove("SUDO_USER");
        let mut path = vec![self.dir.join("bin")];
        path.extend(crate::image::search_path());
        path.push(self.dir.join("fallback"));
        command.env("PATH", env::join_paths(path).context("--dir cannot be part of PATH")?);
        command.env("KUBECONFIG", self.kubeconfig()).env("SKIFF_LAB_DIR", self.lab());
        command.env("SKIFF_LEARN_DIR", &self.dir).env("SKIFF_DOCKER_SOCKET", &self.docker_socket);
        Ok(command)
    }
}

/// The file with the id of the lesson that has this directory of handouts. It lies outside, where
/// the learner does not delete it along with the handouts.
fn owner_file(files: &Path) -> PathBuf {
    files.with_file_name(".lessons").join(files.file_name().unwrap_or_default())
}

/// Writes a file unless it has this content. Scripts become executable.
fn ensure_file(path: &Path, content: &[u8]) -> anyhow::Result<()> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(());
    }
    let is_script = content.starts_with(b"#!") || path.extension().is_some_and(|it| it == "sh");
    let mode = fs::Permissions::from_mode(if is_script { 0o755 } else { 0o644 });
    (path.parent().map_or(Ok(()), fs::create_dir_all))
        .and_then(|()| fs::write(path, content))
        .and_then(|()| fs::set_permissions(path, mode))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Runs a command to its end. A time-out or cancellation kills it with its children.
async fn finish(mut command: Command) -> anyhow::Result<Report> {
    // Not a pipe, which a job in the background would keep open.
    let output = tempfile::tempfile().context("cannot make a temporary file")?;
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output.try_clone()?);
    command.process_group(0);
    let failed = format!("cannot run {}", command.get_program().display());
    let mut group = Group(tokio::process::Command::from(command).spawn().context(failed)?);
    let ended = tokio::time::timeout(LIMIT, group.0.wait()).await;

    // The end of a long output has the failure.
    let size = output.metadata()?.len();
    let from = size.saturating_sub(64 << 10);
    let mut text = vec![0; (size - from) as usize];
    output.read_exact_at(&mut text, from)?;
    let text = String::from_utf8_lossy(&text).trim_end().to_owned();
    let Ok(status) = ended else { bail!("stopped after {} seconds\n{text}", LIMIT.as_secs()) };
    Ok(Report { status: status?, text })
}

/// The leader of a process group.
struct Group(tokio::process::Child);

impl Drop for Group {
    fn drop(&mut self) {
        // A child that has been waited for has no id.
        if let Some(id) = self.0.id() {
            let _ = killpg(Pid::from_raw(id.cast_signed()), Signal::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::lesson::{Files, PAGE, SOLUTION};

    fn runner(dir: &Path) -> Runner {
        Runner {
            dir: dir.join("a b"),
            docker_socket: "".into(),
            program: "/bin/false".into(),
            is_test: false,
        }
    }

    #[test]
    fn lessons_of_one_name_keep_their_own_handouts() {
        let dir = tempfile::tempdir().unwrap();
        let runner = runner(dir.path());
        for (id, folder) in [("/one/x", "x"), ("/two/x", "x-2"), ("x", "x-3"), ("/two/x", "x-2")] {
            let files = Files::from([("files/a".into(), id.into())]);
            let lesson = Lesson { id: id.into(), files, ..Lesson::default() };
            runner.unpack(&lesson).unwrap();
            assert_eq!(runner.files(&lesson), runner.dir.join("work").join(folder));
            assert_eq!(fs::read_to_string(runner.files(&lesson).join("a")).unwrap(), id);
        }
    }

    #[tokio::test]
    async fn a_check_passes_fails_or_is_broken() {
        let dir = tempfile::tempdir().unwrap();
        let runner = runner(dir.path());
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
            let files = [(PAGE, "# A\nTask"), (CHECK, check), (SOLUTION, "true")];
            let files = files.map(|(name, text)| (name.into(), text.into()));
            let lesson = Lesson::parse("a".into(), files.into()).unwrap();
            let report = runner.check(&lesson, Duration::ZERO).await.ok();
            let observed = report.as_ref().map(|it| (it.status.success(), it.text.as_str()));
            assert_eq!(observed, expected, "{check}");
        }
    }
}
