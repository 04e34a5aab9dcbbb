//! Saves and restores the state of a lab. A saved state is a copy of the lab's plan and of its
//! machines' data, in `DIR/saved/NAME.state`.
//!
//! Saving and restoring both copy to a staging directory first, so that a full disk leaves
//! everything unchanged. A saved state then gets its name in one atomic rename. A reset takes
//! several steps, so a marker file keeps the lab from starting until all steps are done.
//!
//! Left out: a saved state does not contain the files of pods, or anything else that a node creates
//! again when it starts.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::fs::{CWD, RenameFlags, renameat_with, syncfs};
use skiff_util::files::{Access, data_dir, remove_tree};

use crate::copy::{Holes, copy_files_recursively, copy_volume_image, move_entries_into, sync_tree};
use crate::lab::{
    Lab, LabError, RESET_MARKER_FILE, SAVED_STATES_DIR, SETTINGS_FILES, STATE_DIR_SUFFIX,
    refuse_with_reason, with_io_context,
};
use crate::plan::Plan;
use crate::removal::{Images, remove_with_error_context};

/// `skiff lab save` does not copy these paths in a machine's data directory, because they describe
/// running pods and the kernel's state.
const TRANSIENT_PATHS: [&str; 5] =
    ["pods", "network", "agent/kubelet", "agent/log/pods", "agent/log/containers"];
/// The name of the staging directory. No saved state can have this name, because it starts with a
/// dot.
const STAGING_NAME: &str = ".staging";

/// The saved states of a lab.
pub struct States<'a> {
    lab: &'a Lab,
    lock: &'a File,
}

impl<'a> States<'a> {
    /// Opens the saved states of `lab`. `lock` is the locked file that keeps other commands away
    /// from the lab. A `cp` process that outlives this process continues to hold the lock.
    pub fn of(lab: &'a Lab, lock: &'a File) -> Self {
        Self { lab, lock }
    }

    /// Lists the states of the lab that `skiff lab save` has saved. Returns the name of each state
    /// and the time at which it was saved.
    pub fn list(&self) -> Vec<(String, SystemTime)> {
        let entries =
            fs::read_dir(self.lab.plan.dir.join(SAVED_STATES_DIR)).into_iter().flatten().flatten();
        let mut states = Vec::from_iter(entries.filter_map(|entry| {
            let name =
                check_name(entry.file_name().to_str()?.strip_suffix(STATE_DIR_SUFFIX)?).ok()?;
            Some((name, entry.metadata().ok()?.modified().ok()?))
        }));
        states.sort();
        states
    }

    /// Copies the lab to the staging directory. The lab's machines must not write during the copy.
    /// Call [`States::commit`] afterwards.
    pub fn stage(&self) -> Result<(), LabError> {
        refuse_links_and_mounts(&self.lab.plan)?;
        refuse_mounts_in_host_paths(&self.lab.plan)?;
        self.copy_to_staging(&self.lab.plan.dir, &self.lab.plan)
    }

    /// Finishes saving the lab. The temporary copy from [`States::stage`] is renamed, and becomes
    /// the saved state `name`. It replaces any older state with that name.
    pub fn commit(&self, name: &str) -> Result<(), LabError> {
        with_io_context(format!("save {name:?}"), check_name(name).map_err(io::Error::other))?;
        let staging = self.state_dir(STAGING_NAME);
        let state = self.state_dir(name);
        let commit = || {
            sync_tree(&staging)?;
            let flags = if state.exists() { RenameFlags::EXCHANGE } else { RenameFlags::empty() };
            renameat_with(CWD, &staging, CWD, &state, flags)?;
            skiff_util::files::sync_parent(&state)?;
            remove_tree(&staging)
        };
        with_io_context(format!("save {}", state.display()), commit())
    }

    /// Deletes a saved state. The state is renamed first, so that a partly deleted state cannot be
    /// mistaken for a complete state.
    pub fn delete(&self, name: &str) -> Result<(), LabError> {
        let state = self.existing_state_dir(name)?;
        let staging = self.state_dir(STAGING_NAME);
        remove_with_error_context(&staging, remove_tree)?;
        with_io_context(
            format!("delete {}", state.display()),
            skiff_util::files::rename(&state, &staging),
        )?;
        remove_with_error_context(&staging, remove_tree)
    }

    /// Kills all machines, removes their containers, and replaces their data with the data of a
    /// saved state. Returns the lab as it was saved, without starting it. Call
    /// [`States::finish_reset`] afterwards. Vacant machines stay vacant.
    pub fn restore(&self, name: &str) -> Result<Lab, LabError> {
        let state = self.existing_state_dir(name)?;
        let staging = self.state_dir(STAGING_NAME);
        let mut lab = self.lab.clone();
        let plan = self.read_saved_plan(&state)?;
        refuse_links_and_mounts(&lab.plan)?;
        // The caller needs the API server to finish the reset.
        lab.need_quorum_among(&Vec::from_iter(plan.masters()))?;
        self.copy_to_staging(&state, &plan)?;
        with_io_context("write the copy of the saved state to disk", sync_tree(&staging))?;

        let marker = plan.dir.join(RESET_MARKER_FILE);
        with_io_context(
            "begin the reset",
            skiff_util::files::replace(&marker, name.as_bytes(), Access::Public),
        )?;
        lab.plan.machines.iter().rev().try_for_each(|machine| lab.kill(machine))?;
        for machine in &lab.plan.machines {
            if lab.is_vacant(machine) {
                lab.clear_vacant_machine(machine)?;
            } else {
                lab.remove_guest_containers(machine)?;
            }
        }
        lab.map_nodes_in_parallel(|node| lab.remove_containers_and_mounts(node, Images::Keep))
            .into_iter()
            .collect::<Result<(), _>>()?;
        for machine in &self.lab.plan.machines {
            match plan.machines.contains(machine) {
                true => remove_with_error_context(&plan.data_dir(machine), data_dir::purge)?,
                false => lab.remove_machine(machine)?,
            }
        }
        SETTINGS_FILES
            .iter()
            .try_for_each(|file| remove_with_error_context(&plan.dir.join(file), remove_tree))?;
        lab.plan = plan;
        lab.save()?;
        let put_back = || {
            fs::remove_file(staging.join("lab.json"))?;
            move_entries_into(&staging, &lab.plan.dir)?;
            remove_tree(&staging)
        };
        with_io_context("put the saved files back", put_back())?;
        Ok(lab)
    }

    /// Removes the marker of an unfinished reset, so that the lab may start again.
    pub fn finish_reset(&self) -> Result<(), LabError> {
        remove_with_error_context(&self.lab.plan.dir.join(RESET_MARKER_FILE), remove_tree)
    }

    fn state_dir(&self, name: &str) -> PathBuf {
        self.lab.plan.dir.join(SAVED_STATES_DIR).join(format!("{name}{STATE_DIR_SUFFIX}"))
    }

    fn existing_state_dir(&self, name: &str) -> Result<PathBuf, LabError> {
        let known = Vec::from_iter(self.list().into_iter().map(|(name, _)| name));
        let what = format!("find the saved state {name:?}");
        match &known[..] {
            [] => {
                refuse_with_reason(what, "the lab has no saved states; `skiff lab save` makes one")
            }
            _ if known.iter().any(|known| known == name) => Ok(self.state_dir(name)),
            _ => refuse_with_reason(what, format!("the lab has only {}", known.join(", "))),
        }
    }

    /// Reads the lab's machines and settings from the file `lab.json` of a saved state. The host's
    /// port and the Docker socket are not restored, but keep their current values.
    fn read_saved_plan(&self, state: &Path) -> Result<Plan, LabError> {
        let current_plan = &self.lab.plan;
        let what = format!("use {}", state.display());
        let text = with_io_context(&what, fs::read(state.join("lab.json")))?;
        let plan: Plan =
            with_io_context(&what, serde_json::from_slice(&text).map_err(io::Error::from))?;
        if plan.dir != current_plan.dir {
            return refuse_with_reason(
                what,
                format!("this saved state belongs to the lab in {}", plan.dir.display()),
            );
        }
        if !plan.masters().any(|master| data_dir::holds_store(&state.join(&master.name))) {
            return refuse_with_reason(what, "this saved state contains no master's store");
        }
        Ok(Plan {
            port: current_plan.port,
            docker_socket: current_plan.docker_socket.clone(),
            ..plan
        })
    }

    /// Copies the directory of a lab or of a saved state to the staging directory.
    fn copy_to_staging(&self, source: &Path, plan: &Plan) -> Result<(), LabError> {
        let staging = self.state_dir(STAGING_NAME);
        let copy = || {
            remove_tree(&staging)?;
            let files = list_files_to_save_or_restore(source, plan)?;
            for files in files.chunk_by(|file, other| file.parent() == other.parent()) {
                let within = files[0].parent().and_then(|dir| dir.strip_prefix(source).ok());
                self.stage_files_of_dir(files, source, within.unwrap_or(Path::new("")))?;
            }
            Ok(())
        };
        let copied = copy().inspect_err(|_| drop(remove_tree(&staging)));
        with_io_context(format!("copy {}", source.display()), copied)
    }

    /// Copies `files` into the temporary directory where a save or a reset prepares its data.
    /// `within` is the path of the files' directory, relative to `source`. The copies get the same
    /// relative path in the temporary directory.
    fn stage_files_of_dir(
        &self,
        files: &[PathBuf],
        source: &Path,
        within: &Path,
    ) -> io::Result<()> {
        let staging = self.state_dir(STAGING_NAME);
        let into = staging.join(within);
        DirBuilder::new().recursive(true).mode(0o700).create(&into)?;
        for dir in within.ancestors().filter(|dir| dir.parent().is_some()) {
            fs::set_permissions(staging.join(dir), source.join(dir).metadata()?.permissions())?;
        }
        let is_image = |file: &&PathBuf| {
            within.ends_with("volumes")
                && file.extension().is_some_and(|extension| extension == "img")
        };
        let (images, others): (Vec<_>, Vec<_>) = files.iter().partition(is_image);
        let is_restoring = source != self.lab.plan.dir;
        let holes = if is_restoring { Holes::Allocate } else { Holes::Keep };
        for image in images {
            copy_volume_image(image, &into.join(image.file_name().unwrap_or_default()), holes)?;
        }
        copy_files_recursively(&others, &into, self.lock)
    }
}

/// The name of a saved state is not allowed.
#[derive(Debug, thiserror::Error)]
#[error(
    "a name has up to 100 letters, digits, `-`, `_` and `.`, and must start with a letter or digit"
)]
pub struct InvalidName;

/// Validates the name of a saved state, and returns that name.
pub fn check_name(name: &str) -> Result<String, InvalidName> {
    let is_plain = name.chars().all(|letter| letter.is_alphanumeric() || "-_.".contains(letter));
    if is_plain && name.starts_with(char::is_alphanumeric) && name.len() <= 100 {
        return Ok(name.to_owned());
    }
    Err(InvalidName)
}

/// Fails if a reset of the lab was interrupted, because the machines may then have data from
/// different states.
pub fn need_whole(lab: &Lab) -> Result<(), LabError> {
    match fs::read_to_string(lab.plan.dir.join(RESET_MARKER_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        name => {
            let name = name.unwrap_or_default();
            let why = format!(
                "a reset was interrupted; run `skiff lab reset {name}`, which erases newer data \
                 in volumes"
            );
            refuse_with_reason("use the lab", why)
        }
    }
}

/// Lists the files and directories below `root` that belong in a saved state.
fn list_files_to_save_or_restore(root: &Path, plan: &Plan) -> io::Result<Vec<PathBuf>> {
    let settings = SETTINGS_FILES.iter().chain(&["lab.json"]).map(|file| root.join(file));
    let mut files = Vec::from_iter(settings.filter(|file| file.exists()));
    for data in plan.machines.iter().map(|machine| root.join(&machine.name)) {
        let is_lasting =
            |path: &PathBuf| !TRANSIENT_PATHS.iter().any(|part| path.starts_with(data.join(part)));
        for entry in data_dir::entries(&data)? {
            if entry.ends_with("agent/log") {
                // This is the node's `/var/log`, which also has files of `hostPath` volumes.
                let children = fs::read_dir(entry)?.collect::<io::Result<Vec<_>>>()?;
                files.extend(children.iter().map(fs::DirEntry::path).filter(is_lasting));
            } else if entry.is_dir() && entry.with_added_extension("img").exists() {
                // A volume with a size limit is saved as its image file. Sync the volume first, so
                // that the image contains all writes.
                syncfs(File::open(entry)?)?;
            } else if is_lasting(&entry) {
                files.push(entry);
            }
        }
    }
    Ok(files)
}

/// Fails if a data directory is a symbolic link or is on another file system, because a saved state
/// would lack that data.
fn refuse_links_and_mounts(plan: &Plan) -> Result<(), LabError> {
    let disk = with_io_context("read the lab's directory", plan.dir.metadata())?.dev();
    let dirs = plan.machines.iter().map(|machine| plan.data_dir(machine));
    let dirs = dirs.flat_map(|data| [data.join("store"), data.join("volumes"), data]);
    for dir in dirs.chain([plan.dir.join(SAVED_STATES_DIR)]) {
        if dir.symlink_metadata().is_ok_and(|metadata| !metadata.is_dir() || metadata.dev() != disk)
        {
            let why = format!(
                "{} is a link or a mount, whose data a saved state would lack; use \
                 `skiff backup FILE`",
                dir.display()
            );
            return refuse_with_reason("save or reset this lab", why);
        }
    }
    Ok(())
}

/// Fails if something is mounted among a node's own `hostPath` files, because `cp` would copy the
/// mounted files. A pod with `Bidirectional` mount propagation can create such a mount.
fn refuse_mounts_in_host_paths(plan: &Plan) -> Result<(), LabError> {
    let table = with_io_context("read the mount table", fs::read("/proc/self/mountinfo"))?;
    let roots = plan.machines.iter().map(|machine| plan.data_dir(machine).join("agent/host"));
    let roots = Vec::from_iter(roots.filter_map(|root| root.canonicalize().ok()));
    let Some(point) = find_mount_below(&String::from_utf8_lossy(&table), &roots) else {
        return Ok(());
    };
    let why = format!(
        "something is mounted at {}, among a node's hostPath files; delete the pod that has \
         mounted it, and unmount it",
        point.display()
    );
    refuse_with_reason("save this lab", why)
}

/// Returns a mount point that is at or below one of `roots`. `table` is the text of `mountinfo`, in
/// which the kernel escapes special characters as octal numbers.
fn find_mount_below(table: &str, roots: &[PathBuf]) -> Option<PathBuf> {
    let escapes = [("\\040", " "), ("\\011", "\t"), ("\\012", "\n"), ("\\134", "\\")];
    let unescape = |field: &str| {
        escapes.iter().fold(field.to_owned(), |text, (escape, plain)| text.replace(escape, plain))
    };
    let fields = table.lines().filter_map(|line| line.split(' ').nth(4));
    let mut points = fields.map(unescape).map(PathBuf::from);
    points.find(|point| roots.iter().any(|root| point.starts_with(root)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::{Role, Size};
    use crate::removal::format_error_chain;

    #[test]
    fn a_mount_is_found_below_a_directory_with_a_space() {
        let table = "2 1 8:1 / / rw\n3 2 0:9 / /my\\040lab/host/mnt rw\n";
        let find = |root: &str| find_mount_below(table, &[PathBuf::from(root)]);
        assert_eq!(find("/my lab/host"), Some(PathBuf::from("/my lab/host/mnt")));
        assert_eq!(find("/my lab/ho"), None);
    }

    #[test]
    fn a_state_replaces_the_machines_and_their_data_but_not_the_users_files() {
        let dir = tempfile::tempdir().unwrap();
        let size = Size { masters: 1, nodes: 0, hollow: 0 };
        let mut lab = Lab::create(dir.path(), size, None, Path::new("skiff")).unwrap();
        let lock = File::open(&dir).unwrap();
        let store = dir.path().join("master-1/store");
        fs::create_dir_all(&store).unwrap();
        let logs = ["app", "pods"].map(|name| dir.path().join("master-1/agent/log").join(name));
        for log in &logs {
            fs::create_dir_all(log).unwrap();
        }
        for content in ["older", "saved"] {
            fs::write(store.join("FORMAT"), content).unwrap();
            States::of(&lab, &lock).stage().unwrap();
            States::of(&lab, &lock).commit("a").unwrap();
        }
        for file in ["FORMAT", "MEMBER", "notes"] {
            fs::write(store.join(file), "later").unwrap();
        }
        lab.plan.add(Role::Master, 1).unwrap();
        let states = States::of(&lab, &lock);
        // A save that is interrupted after staging must not appear as a saved state.
        states.stage().unwrap();
        for name in ["", "b", "../a", STAGING_NAME] {
            assert!(
                format_error_chain(&states.restore(name).unwrap_err()).ends_with("has only a"),
                "{name}"
            );
        }

        assert_eq!(states.restore("a").unwrap().plan.size(), size);
        let read = |file| fs::read_to_string(store.join(file)).unwrap_or_default();
        assert_eq!(["FORMAT", "MEMBER", "notes"].map(read), ["saved", "", "later"]);
        assert_eq!(logs.map(|log| log.exists()), [true, false]);
        assert!(format_error_chain(&need_whole(&lab).unwrap_err()).contains("skiff lab reset a"));
        states.finish_reset().unwrap();
        need_whole(&lab).unwrap();
        states.delete("a").unwrap();
        assert_eq!(states.list(), []);
    }
}
