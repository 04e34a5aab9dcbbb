//! Advice that `skiff` and `skiffctl` both give: how to start a cluster, and how to get access to a
//! cluster.

use std::path::Path;

use skiff_util::advice::{DATA_DIR, LAB_DIR, LEARN_DIR, as_root, program, quote};

use crate::published;

/// Returns the command that runs `skiff` as root from the user's shell, such as `sudo skiff`.
pub(crate) fn command_to_run_skiff_as_root() -> String {
    as_root(&program("skiff"))
}

/// Returns advice on how to start the cluster of a data directory. The text begins with "with", so
/// that it can follow the words "start it".
pub(crate) fn how_to_start_cluster(dir: &Path) -> String {
    if let Some(command) = lesson_command(dir, "start") {
        return format!("with `{command}`");
    }
    match published::container_name() {
        // In Skiff's container there is no systemd. The entry point runs Skiff, so the user
        // restarts the container.
        Some(name) if dir == DATA_DIR.default_path() => {
            format!("with `docker restart {name}` on the container's host")
        }
        _ if dir == LAB_DIR.default_path() || dir.join("lab.json").exists() => {
            format!("with `{} lab up{}`", command_to_run_skiff_as_root(), LAB_DIR.with(dir))
        }
        _ => format!("with `{} up{}`", command_to_run_skiff_as_root(), DATA_DIR.with(dir)),
    }
}

/// Returns the command that adds the credentials for a master or a lab to a user's kubeconfig.
pub(crate) fn give_access_command(dir: &Path, user: &str) -> String {
    format!(
        "{} kubeconfig --user {}{}",
        command_to_run_skiff_as_root(),
        quote(user),
        DATA_DIR.with(dir)
    )
}

/// Returns the command `skiff learn VERB` for the lesson whose lab is in `dir`. Returns `None` if
/// the lab does not belong to a lesson.
pub(crate) fn lesson_command(dir: &Path, verb: &str) -> Option<String> {
    let learn = dir.parent().filter(|_| dir.ends_with("lab"))?;
    let is_lesson = learn == LEARN_DIR.default_path() || learn.join("skiff-learn.json").exists();
    is_lesson.then(|| {
        format!("{} learn {verb}{}", command_to_run_skiff_as_root(), LEARN_DIR.with(learn))
    })
}

/// Returns the error message for the case that `KUBECONFIG` names a single file, and that file does
/// not exist.
pub(crate) fn stale_kubeconfig_message(file: &Path) -> String {
    format!(
        "KUBECONFIG names {}, which does not exist; correct it, or run `unset KUBECONFIG`",
        file.display()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labs_and_lessons_get_their_own_commands() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let lab = dir.join("lab");
        assert!(how_to_start_cluster(&lab).ends_with(&format!(" up --data-dir {}`", quote(&lab))));
        std::fs::create_dir(&lab).unwrap();
        std::fs::write(lab.join("lab.json"), "").unwrap();
        assert!(how_to_start_cluster(&lab).ends_with(&format!(" lab up --dir {}`", quote(&lab))));
        assert_eq!(lesson_command(&lab, "shell"), None);
        std::fs::write(dir.join("skiff-learn.json"), "").unwrap();
        let shell = lesson_command(&lab, "shell").unwrap();
        assert!(shell.ends_with(&format!(" learn shell --dir {}", quote(dir))), "{shell}");
    }
}
