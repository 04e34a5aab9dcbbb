//! Keeps records of the images that Skiff pulled. The records say which pods may use an image, and
//! garbage collection removes only images that have a record.
//!
//! The records are kept in one JSON file, `DATA/agent/images.json`, which only root can read. The
//! key is an image's canonical name. The value has the image's id at the time of the pull, and
//! hashes of the secrets that the pull used. If the name now belongs to an image with a different
//! id, then another user has moved the tag. An image that lost its name to a newer pull is listed
//! under its id.
//!
//! A pull with a secret is recorded before it starts. Otherwise, if the agent died during the pull,
//! all pods could use the private image. The user may already have a local image of that name,
//! called a preloaded image. A second record identifies the preloaded image until the pull has
//! finished, so that it remains available to all pods.
//!
//! The nodes of a lab share one Docker, so each node also obeys the records of the other nodes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::access::Access;
use crate::runtime::Image;
use crate::runtime::image_name::canonical;

const RECORDS_FILE: &str = "agent/images.json";

/// The suffix for the record key of a preloaded image, which the user put on the node. No real
/// image name ends like this, so the key cannot collide with another record.
const PRELOADED_SUFFIX: &str = " (preloaded)";

/// The record of one image that Skiff pulled.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PullRecord {
    /// The image's id. It is empty while this image name is being pulled for the first time.
    pub id: String,
    /// The time at which a container last used the image.
    pub used: Timestamp,
    /// The pods that may use the image. Early Skiff versions did not write this field to
    /// `images.json`. If it is missing, all pods may use the image.
    #[serde(default)]
    pub access: Access,
    /// The pods that may use the arriving image during a pull with an image pull secret. It is
    /// `None` at other times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pulling: Option<Access>,
}

impl PullRecord {
    /// Returns whether this pull record describes `image`. It does if the image IDs are equal. It
    /// also does if the pull is unfinished and may have downloaded `image`. The caller must pass an
    /// image that has the recorded name of the pull.
    pub(crate) fn is(&self, image: &Image) -> bool {
        self.id == image.id || self.pulling.is_some()
    }
}

/// One entry of the file `images.json`. It contains the record of an image's pull, and the image's
/// source: a registry, another node or the user.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Saved {
    #[serde(flatten)]
    record: PullRecord,
    #[serde(skip_serializing_if = "Option::is_none")]
    from_registry: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    loaded: Option<bool>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    copy_of_own: bool,
}

/// The source of an image on this node. If the same image has arrived from several sources, only
/// one is remembered. The variant that is declared last here wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ImageSource {
    /// The image was copied from another node, because its preferred source had failed.
    Node,
    /// The image is a copy of an image that the user built or loaded on another node.
    CopyOfOwn,
    /// The image was either copied from another node or imported by the user. An entry of
    /// `images.json` without the field for loaded images does not tell which of the two happened.
    NodeOrLoaded,
    Registry,
    Loaded,
}

impl Saved {
    fn origin(&self) -> Option<ImageSource> {
        Some(match (self.from_registry?, self.loaded) {
            (true, _) => ImageSource::Registry,
            (false, Some(true)) => ImageSource::Loaded,
            (false, Some(false)) if self.copy_of_own => ImageSource::CopyOfOwn,
            (false, Some(false)) => ImageSource::Node,
            (false, None) => ImageSource::NodeOrLoaded,
        })
    }
}

/// The pull records of this node, indexed by canonical image name.
#[derive(Debug, Default)]
pub(crate) struct PullRecords {
    file: Option<PathBuf>,
    images: Mutex<BTreeMap<String, PullRecord>>,
    /// Where each image came from, such as a registry or another node, by image ID. Code that locks
    /// both `images` and `origins` must lock `images` first.
    origins: Mutex<HashMap<String, ImageSource>>,
    /// The directory of the lab that this node belongs to.
    lab_dir: Option<PathBuf>,
    /// Whether the last attempt to write `images.json`, the list of pulled images, has failed.
    last_write_failed: AtomicBool,
    unreadable: Option<UnreadableRecords>,
}

/// The fallback state if `images.json`, the list of pulled images, cannot be read. The agent must
/// then assume that any local image was pulled with a secret, and is not meant for all pods.
#[derive(Debug)]
struct UnreadableRecords {
    message: String,
    /// The pods that may use each image, by image ID. The map contains only the images that were
    /// pulled or imported since the agent started.
    verified: Mutex<HashMap<String, Access>>,
}

impl PullRecords {
    /// Reads the pull records from the data directory. An unreadable file is left unchanged. In
    /// that case, no pod may use a local image until that image is pulled or loaded again.
    pub(crate) fn open(data_dir: &Path) -> Self {
        let file = data_dir.join(RECORDS_FILE);
        let images = match read_pull_records_file(&file) {
            Ok(images) => images,
            Err(error) => {
                let message = format!(
                    "pods may not use local images, because {} is unreadable ({error}); restore \
                     the file, or remove it to let all pods use all local images, then restart \
                     the agent",
                    file.display()
                );
                tracing::error!("{message}");
                let unreadable = Some(UnreadableRecords { message, verified: Mutex::default() });
                return Self { unreadable, ..Self::default() };
            }
        };
        let id_and_origin = |saved: &Saved| Some((saved.record.id.clone(), saved.origin()?));
        let origins = Mutex::new(images.values().filter_map(id_and_origin).collect());
        // Early Skiff versions stored image names as they are written in pod specs, so convert each
        // name to its canonical form.
        let images = images.into_iter().map(|(name, saved)| (canonical(&name), saved.record));
        Self {
            file: Some(file),
            images: Mutex::new(images.collect()),
            origins,
            lab_dir: data_dir
                .parent()
                .filter(|dir| dir.join("lab.json").exists())
                .map(Path::to_owned),
            ..Self::default()
        }
    }

    /// Records where the image with this id came from. Does nothing if the image has no pull
    /// record.
    pub(super) fn record_origin(&self, id: &str, origin: ImageSource) {
        self.edit_and_save(|images| {
            let mut origins = self.origins.lock();
            let origin = origins.get(id).map_or(origin, |known| origin.max(*known));
            images.values().any(|record| record.id == id)
                && origins.insert(id.to_owned(), origin) != Some(origin)
        });
    }

    /// Returns whether the image was pulled from a registry or imported by the user, rather than
    /// copied from another node.
    ///
    /// Early Skiff versions did not save where an image came from. For such an image, the result is
    /// `true` if the image has a digest. This is only a guess, because the containerd image store
    /// gives every image a digest.
    pub(super) fn is_from_registry_or_loaded(&self, image: &Image) -> bool {
        let origin = self.origins.lock().get(&image.id).copied();
        origin.map_or(!image.digests.is_empty(), |origin| origin >= ImageSource::Registry)
    }

    /// Returns the source from which Skiff got `image` under this `name`, or `None` if Skiff did not
    /// get it. A record that does not say where the image came from means a registry.
    pub(super) fn source_of(&self, name: &str, image: &Image) -> Option<ImageSource> {
        let has_record = self.get(name).is_some_and(|record| record.is(image));
        let origin = self.origins.lock().get(&image.id).copied();
        has_record.then_some(origin.unwrap_or(ImageSource::Registry))
    }

    /// Returns whether the user has imported, or may have imported, the image `id` with
    /// `skiffctl image load`. Garbage collection keeps such an image.
    pub(super) fn is_loaded(&self, id: &str) -> bool {
        matches!(self.origins.lock().get(id), Some(ImageSource::Loaded | ImageSource::NodeOrLoaded))
    }

    /// Returns the records of the pulled images that garbage collection may remove. Leaves out the
    /// tags of images that the user imported with `skiffctl image load`. This node may have the
    /// only copy of such an image.
    pub(super) fn removable_image_records(&self) -> BTreeMap<String, PullRecord> {
        let mut records = self.all();
        records.retain(|name, PullRecord { id, .. }| name == id || !self.is_loaded(id));
        records
    }

    /// Returns the error message if `images.json`, the list of pulled images, could not be read.
    pub(super) fn unreadable_file_error(&self) -> Option<&str> {
        self.unreadable.as_ref().map(|unreadable| unreadable.message.as_str())
    }

    /// If the file `images.json` is unreadable, the agent tracks only in memory which pods may use
    /// each image. This function adds the pods in `added` to that data, and returns all pods that
    /// may now use the image `id`. Returns `None` if the file is readable.
    fn extend_in_memory_image_access(&self, id: &str, added: &Access) -> Option<Access> {
        let mut verified = self.unreadable.as_ref()?.verified.lock();
        let access = verified.entry(id.to_owned()).or_insert_with(|| Access::of([]));
        access.extend(added.clone());
        Some(access.clone())
    }

    /// Records the start of a pull of a private image, which only the pods in `access` may use.
    pub(crate) fn begins(&self, name: &str, access: &Access, now: Timestamp) {
        if *access == Access::Everybody {
            return;
        }
        self.edit_and_save(|images| {
            let entry = images.entry(canonical(name)).or_insert_with(|| PullRecord {
                id: String::new(),
                used: now,
                access: access.clone(),
                pulling: None,
            });
            entry.pulling = Some(access.clone());
            true
        });
    }

    /// Remembers the `name` of the image `id`, which the user put on this node. Call this before a
    /// pull of the same name starts. The information reaches the disk later, together with the
    /// start of that pull.
    pub(super) fn record_preloaded_image(&self, name: &str, id: &str, used: Timestamp) {
        let record =
            PullRecord { id: id.to_owned(), used, access: Access::Everybody, pulling: None };
        self.images.lock().insert(canonical(name) + PRELOADED_SUFFIX, record);
    }

    /// Returns whether `image` may have come from an interrupted pull with an image pull secret.
    /// The agent saves the start and the end of such a pull. If the end is missing, it is unknown
    /// whether the registry accepted the secret.
    pub(super) fn is_from_unfinished_pull(&self, name: &str, image: &Image) -> bool {
        self.get(name).is_some_and(|record| record.pulling.is_some() && record.id != image.id)
            && self
                .get(&(canonical(name) + PRELOADED_SUFFIX))
                .is_none_or(|preloaded| preloaded.id != image.id)
    }

    /// Returns the pull record for the image `name`.
    pub(super) fn get(&self, name: &str) -> Option<PullRecord> {
        self.images.lock().get(&canonical(name)).cloned()
    }

    /// Returns the path of `images.json` if the last change could not be written to it. That file
    /// is the list of pulled images.
    pub(super) fn file_if_write_failed(&self) -> Option<&Path> {
        self.file.as_deref().filter(|_| self.last_write_failed.load(Ordering::Relaxed))
    }

    /// Records the end of a pull that failed or brought no new image.
    pub(crate) fn failed(&self, name: &str) {
        self.edit_and_save(|images| {
            images.remove(&(canonical(name) + PRELOADED_SUFFIX));
            let name = canonical(name);
            let Some(entry) = images.get_mut(&name) else { return false };
            let changed = entry.pulling.take().is_some();
            if entry.id.is_empty() {
                images.remove(&name);
            }
            changed
        });
    }

    /// Records that a pull of `name` has downloaded the image `id`, and which pods may use that
    /// image. If an older image had this name, the older image is listed under its ID from now on.
    pub(crate) fn brought(&self, name: &str, id: &str, access: Access, now: Timestamp) {
        self.extend_in_memory_image_access(id, &access);
        self.edit_and_save(|images| {
            let record = PullRecord { id: id.to_owned(), used: now, access, pulling: None };
            images.remove(&(canonical(name) + PRELOADED_SUFFIX));
            let previous = images.insert(canonical(name), record);
            if let Some(previous) = previous.filter(|old| !old.id.is_empty() && old.id != id) {
                let nameless = PullRecord { pulling: None, ..previous };
                images.entry(nameless.id.clone()).or_insert(nameless);
            }
            true
        });
    }

    /// Lets the pods in `access` use the image `id` too. Skiff pulled this image earlier.
    pub(crate) fn opened(&self, id: &str, access: &Access) {
        self.extend_in_memory_image_access(id, access);
        self.edit_and_save(|images| {
            let mut changed = false;
            for record in images.values_mut().filter(|record| record.id == id) {
                changed |= record.access.extend(access.clone());
            }
            changed
        });
    }

    /// Returns which pods may use a local image. Only images that Skiff pulled are restricted. So
    /// all pods may use the image if it has a tag that Skiff did not pull. For example, the user
    /// may have added a tag.
    pub(crate) fn access(&self, image: &Image) -> Access {
        if let Some(verified) = self.extend_in_memory_image_access(&image.id, &Access::of([])) {
            return verified;
        }
        let neighbours = match self.read_pulls_of_other_lab_nodes() {
            Ok(records) => records,
            Err(error) => {
                tracing::error!(
                    %error,
                    "pods may not use local images, because the pull records of another lab node \
                     are unreadable; restore or remove the file agent/images.json in that node's \
                     directory"
                );
                return Access::of([]);
            }
        };
        let images = self.images.lock();
        let records =
            || images.iter().chain(neighbours.iter().map(|(name, record)| (name, record)));
        let records_named = |name: &String| {
            let name = canonical(name);
            records()
                .filter(move |(record_name, _)| **record_name == name)
                .map(|(_, record)| record)
        };
        if !image.tags.iter().all(|tag| records_named(tag).any(|record| record.is(image))) {
            return Access::Everybody;
        }
        // Collect the pods that may use the image. Any finished pull of this image ID can allow a
        // pod. So can any unfinished pull of one of the image's names.
        let same_id = records().filter(|(_, record)| record.id == image.id);
        let finished_access = same_id.map(|(_, record)| &record.access);
        let same_name = image.tags.iter().chain(&image.digests).flat_map(records_named);
        let other_id = same_name.filter(|record| record.id != image.id);
        let unfinished_access = other_id.filter_map(|record| record.pulling.as_ref());
        let all_access = finished_access.chain(unfinished_access);
        let combined = all_access.cloned().reduce(|mut combined, access| {
            combined.extend(access);
            combined
        });
        combined.unwrap_or_default()
    }

    /// Returns whether another node has pulled the image `id` as `name` with a pull secret. That
    /// restricts the image to pods with the secret. This applies only in a lab, whose simulated
    /// nodes share one Docker.
    pub(super) fn is_restricted_by_other_lab_node(&self, name: &str, id: &str) -> bool {
        self.read_pulls_of_other_lab_nodes().unwrap_or_default().iter().any(
            |(record_name, record)| {
                *record_name == canonical(name)
                    && record.id == id
                    && record.access != Access::Everybody
            },
        )
    }

    /// Reads the lists of pulled images (`images.json`) of the other nodes in this lab. A lab is a
    /// cluster that is simulated on one computer. Outside a lab, the result is empty.
    fn read_pulls_of_other_lab_nodes(&self) -> io::Result<Vec<(String, PullRecord)>> {
        let mut records = Vec::new();
        for machine in
            self.lab_dir.as_ref().map(std::fs::read_dir).transpose()?.into_iter().flatten()
        {
            let file = machine?.path().join(RECORDS_FILE);
            if Some(&file) != self.file.as_ref() {
                let with_file_name =
                    |error| io::Error::other(format!("{}: {error}", file.display()));
                let saved = read_pull_records_file(&file).map_err(with_file_name)?.into_iter();
                records.extend(saved.map(|(name, saved)| (canonical(&name), saved.record)));
            }
        }
        Ok(records)
    }

    /// Sets the time of the last use of the image `name` to `now`, but only in memory. After a
    /// restart, the time from `images.json` may therefore be too old. That is harmless, because an
    /// image that is in use is never removed.
    pub(crate) fn used(&self, name: &str, now: Timestamp) {
        if let Some(record) = self.images.lock().get_mut(&canonical(name)) {
            record.used = now;
        }
    }

    /// Sets the time of the last use to `now` for the images with these IDs. The change is made
    /// only in memory, and does not cause a write of `images.json`.
    pub(crate) fn in_use(&self, ids: &BTreeSet<String>, now: Timestamp) {
        for record in self.images.lock().values_mut().filter(|record| ids.contains(&record.id)) {
            record.used = now;
        }
    }

    /// Removes the pull record of the image `name`, after the image was removed.
    pub(crate) fn gone(&self, name: &str) {
        self.edit_and_save(|images| {
            images.remove(&(canonical(name) + PRELOADED_SUFFIX));
            images.remove(&canonical(name)).is_some()
        });
    }

    /// Returns the list of images that Skiff has pulled, by image name. The entries that mark the
    /// user's own images during a pull are left out.
    pub(crate) fn all(&self) -> BTreeMap<String, PullRecord> {
        let mut records = self.images.lock().clone();
        records.retain(|name, _| !name.ends_with(PRELOADED_SUFFIX));
        records
    }

    /// Applies `edit` to the list of pulled images. If `edit` returns `true`, saves the list to
    /// `images.json`.
    fn edit_and_save(&self, edit: impl FnOnce(&mut BTreeMap<String, PullRecord>) -> bool) {
        let mut images = self.images.lock();
        if edit(&mut images)
            && let Some(file) = &self.file
        {
            let written = write_pull_records_file(file, &self.to_saved_records(&images))
                .inspect_err(|error| {
                    tracing::warn!(
                        %error,
                        file = %file.display(),
                        "cannot write the image pull records, which list the pulled images and \
                         the pods that may use them"
                    );
                });
            self.last_write_failed.store(written.is_err(), Ordering::Relaxed);
        }
    }

    /// Converts the list of pulled images to the form for `images.json`, which adds each image's
    /// source. Also forgets the sources of images that are no longer in the list.
    fn to_saved_records(&self, images: &BTreeMap<String, PullRecord>) -> BTreeMap<String, Saved> {
        let mut origins = self.origins.lock();
        origins.retain(|id, _| images.values().any(|record| record.id == *id));
        let saved = |(name, record): (&String, &PullRecord)| {
            let origin = origins.get(&record.id).copied();
            let from_registry = origin.map(|origin| origin == ImageSource::Registry);
            let is_certain = |origin: &ImageSource| *origin != ImageSource::NodeOrLoaded;
            let loaded = origin.filter(is_certain).map(|origin| origin == ImageSource::Loaded);
            let copy_of_own = origin == Some(ImageSource::CopyOfOwn);
            (name.clone(), Saved { record: record.clone(), from_registry, loaded, copy_of_own })
        };
        images.iter().map(saved).collect()
    }
}

fn read_pull_records_file(file: &Path) -> io::Result<BTreeMap<String, Saved>> {
    match std::fs::read(file) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(BTreeMap::new()),
        text => Ok(serde_json::from_slice(&text?)?),
    }
}

fn write_pull_records_file(file: &Path, images: &BTreeMap<String, Saved>) -> io::Result<()> {
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    // The file is synced to disk. If a power cut destroyed the records, all pods could use the
    // private images.
    skiff_util::files::replace(
        file,
        &serde_json::to_vec(images)?,
        skiff_util::files::Access::Private,
    )
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    fn access_for(fingerprints: &str) -> Access {
        fingerprints.parse().unwrap()
    }

    #[test]
    fn records_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let time = Timestamp::from_second(10).unwrap();
        let records = PullRecords::open(dir.path());
        records.brought("a:1", "sha256:a", access_for("x"), time);
        records.brought("b:1", "sha256:b", Access::Everybody, time);
        records.gone("b:1");
        let reopened = PullRecords::open(dir.path()).all();
        let expected = PullRecord {
            id: "sha256:a".into(),
            used: time,
            access: access_for("x"),
            pulling: None,
        };
        assert_eq!(reopened, BTreeMap::from([("docker.io/library/a:1".into(), expected)]));
        let file = dir.path().join("agent/images.json");
        assert_eq!(file.metadata().unwrap().mode() & 0o777, 0o600);
        let old = r#"{"a:1": {"id": "sha256:a", "used": "2026-01-01T00:00:00Z"}}"#;
        std::fs::write(&file, old).unwrap();
        assert_eq!(
            PullRecords::open(dir.path()).all()["docker.io/library/a:1"].access,
            Access::Everybody
        );
    }

    #[test]
    fn the_nodes_of_a_lab_obey_each_others_records() {
        let dir = tempfile::tempdir().unwrap();
        let open = |node: &str| PullRecords::open(&dir.path().join(node));
        let outside_lab = open("two");
        std::fs::write(dir.path().join("lab.json"), "").unwrap();
        let first_node = open("one");
        let second_node = open("two");
        first_node.brought("a:1", "sha256:a", access_for("x"), Timestamp::UNIX_EPOCH);
        assert_eq!(outside_lab.access(&image_with_tags("sha256:a", &["a:1"])), Access::Everybody);
        assert_eq!(second_node.access(&image_with_tags("sha256:a", &["a:1"])), access_for("x"));
        second_node.brought("b:1", "sha256:a", access_for("y"), Timestamp::UNIX_EPOCH);
        assert_eq!(
            first_node.access(&image_with_tags("sha256:a", &["a:1", "b:1"])),
            access_for("x,y")
        );
        assert_eq!(first_node.access(&image_with_tags("sha256:c", &["mine:1"])), Access::Everybody);
    }

    #[test]
    fn access_depends_on_the_image_id() {
        let time = Timestamp::from_second(10).unwrap();
        let records = PullRecords::default();
        records.brought("a:1", "sha256:a", access_for("x"), time);
        records.brought("b:1", "sha256:a", access_for("y"), time);
        records.brought("c:1", "sha256:c", Access::Everybody, time);
        let both: Access = "x,y".parse().unwrap();
        let cases = [
            ("by both names", image_with_tags("sha256:a", &["a:1", "b:1"]), &both),
            ("by none, as with a digest", image_with_tags("sha256:a", &[]), &both),
            (
                "somebody else calls it so",
                image_with_tags("sha256:a", &["a:1", "mine:1"]),
                &Access::Everybody,
            ),
            (
                "the name is another's now",
                image_with_tags("sha256:a", &["c:1"]),
                &Access::Everybody,
            ),
            ("it came without a secret", image_with_tags("sha256:c", &["c:1"]), &Access::Everybody),
            ("it is not ours", image_with_tags("sha256:z", &["a:1"]), &Access::Everybody),
        ];
        for (name, image, expected) in cases {
            assert_eq!(records.access(&image), *expected, "{name}");
        }
        records.opened("sha256:a", &access_for("z"));
        records.opened("sha256:z", &access_for("z"));
        assert_eq!(
            records.access(&image_with_tags("sha256:a", &["a:1"])),
            "x,y,z".parse().unwrap()
        );
        assert_eq!(records.all().len(), 3);
    }
    fn image_with_tags(id: &str, tags: &[&str]) -> Image {
        let tags = tags.iter().map(|&tag| tag.into()).collect();
        Image { id: id.into(), tags, ..Image::default() }
    }

    #[test]
    fn access_does_not_depend_on_how_a_name_is_spelled() {
        let time = Timestamp::from_second(10).unwrap();
        for name in ["docker.io/me/app:1", "me/app:1", "index.docker.io/me/app:1"] {
            let records = PullRecords::default();
            records.brought(name, "sha256:a", access_for("x"), time);
            let seen_by_docker = image_with_tags("sha256:a", &["me/app:1"]);
            assert_eq!(records.access(&seen_by_docker), access_for("x"), "{name}");
            records.gone("me/app:1");
            assert!(records.all().is_empty(), "{name}");
        }
    }

    #[test]
    fn an_interrupted_pull_opens_no_private_image() {
        let dir = tempfile::tempdir().unwrap();
        let time = Timestamp::from_second(10).unwrap();
        let records = PullRecords::open(dir.path());
        records.begins("docker.io/me/app:1", &access_for("x"), time);
        // Reopen the records, as if the agent had died after Docker received the image.
        let records = PullRecords::open(dir.path());
        let arrived = image_with_tags("sha256:a", &["me/app:1"]);
        assert_eq!(records.access(&arrived), access_for("x"));
        records.failed("me/app:1");
        assert_eq!(records.access(&arrived), Access::Everybody, "somebody else's after a failure");
        assert!(records.all().is_empty());

        // Now pull a name that already belongs to an image that other pods may use.
        records.brought("me/app:1", "sha256:a", access_for("y"), time);
        records.begins("me/app:1", &access_for("x"), time);
        assert_eq!(records.access(&arrived), access_for("y"));
        assert_eq!(records.access(&image_with_tags("sha256:b", &["me/app:1"])), access_for("x"));
        records.brought("me/app:1", "sha256:b", access_for("x"), time);
        assert_eq!(
            records.access(&image_with_tags("sha256:a", &[])),
            access_for("y"),
            "without its name"
        );
        assert_eq!(records.all().len(), 2);
    }
}
