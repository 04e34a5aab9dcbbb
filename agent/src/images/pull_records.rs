//! Records of the images that Skiff pulled: garbage collection removes only these, and
//! they tell which pods may use an image.
//!
//! They are kept in one JSON file, `DATA/agent/images.json`, readable only by root. It
//! maps the canonical name of an image to its id at the time of the pull, and to hashes
//! of the secrets that the pull used. If the name now belongs to an image with another
//! id, another user retagged it. An image that lost its name to a newer pull is listed
//! under its id.
//!
//! A pull with a secret is recorded before it starts: otherwise an agent that dies
//! during the pull would leave a private image open to all pods. Until the pull ends, a
//! second record names the user's own image of that name, which stays available.
//!
//! The nodes of a lab share one Docker, so each also obeys the records of the others.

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

/// Ends the key of a record for a user's own image. No image has such a name.
const PRELOADED_SUFFIX: &str = " (preloaded)";

/// One pulled image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct PullRecord {
    /// The image's id; empty during the first pull of its name.
    pub id: String,
    /// Time of the last use by a container.
    pub used: Timestamp,
    /// Pods that may use it; records of early versions lack this and allow all.
    #[serde(default)]
    pub access: Access,
    /// Access for the result of a pull in progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pulling: Option<Access>,
}

impl PullRecord {
    /// Whether Skiff pulled `image`, which has this record's name.
    pub fn is(&self, image: &Image) -> bool {
        self.id == image.id || self.pulling.is_some()
    }
}

/// A record in the file.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Saved {
    #[serde(flatten)]
    record: PullRecord,
    #[serde(skip_serializing_if = "Option::is_none")]
    from_registry: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    loaded: Option<bool>,
}

/// The source of an image. Of several, the last in this order counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Origin {
    Node,
    /// Records of version 0.1.4 do not tell these apart.
    NodeOrLoaded,
    Registry,
    Loaded,
}

impl Saved {
    fn origin(&self) -> Option<Origin> {
        Some(match (self.from_registry?, self.loaded) {
            (true, _) => Origin::Registry,
            (false, Some(true)) => Origin::Loaded,
            (false, Some(false)) => Origin::Node,
            (false, None) => Origin::NodeOrLoaded,
        })
    }
}

/// Records by canonical name.
#[derive(Debug, Default)]
pub struct PullRecords {
    file: Option<PathBuf>,
    images: Mutex<BTreeMap<String, PullRecord>>,
    /// By image id. Locked after `images`.
    origins: Mutex<HashMap<String, Origin>>,
    /// The directory of the lab that this node belongs to.
    lab_dir: Option<PathBuf>,
    /// Whether the last write of the file failed.
    last_write_failed: AtomicBool,
    unreadable: Option<UnreadableRecords>,
}

// The released type is unwind safe, which `parking_lot` does not pass on.
impl std::panic::RefUnwindSafe for PullRecords {}

/// State of an agent that cannot read its records. Any local image may be private.
#[derive(Debug)]
struct UnreadableRecords {
    message: String,
    /// Access by image id, from the pulls and loads since the agent's start.
    verified: Mutex<HashMap<String, Access>>,
}

impl PullRecords {
    /// Opens the records in this data directory. An unreadable file is left as it is, and
    /// no pod may use an image before it is pulled or loaded again.
    pub fn open(data_dir: &Path) -> Self {
        let file = data_dir.join(RECORDS_FILE);
        let images = match read_records_file(&file) {
            Ok(images) => images,
            Err(error) => {
                let message = format!(
                    "local images are withheld because {} is unreadable ({error}); restore it, or \
                     remove it to give all pods all local images, then restart the agent",
                    file.display()
                );
                tracing::error!("{message}");
                let unreadable = Some(UnreadableRecords { message, verified: Mutex::default() });
                return Self { unreadable, ..Self::default() };
            }
        };
        let id_and_origin = |saved: &Saved| Some((saved.record.id.clone(), saved.origin()?));
        let origins = Mutex::new(images.values().filter_map(id_and_origin).collect());
        // Early versions stored names as pods spell them.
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

    /// Notes the origin of an image that has a record.
    pub(super) fn record_origin(&self, id: &str, origin: Origin) {
        self.edit_and_save(|images| {
            let mut origins = self.origins.lock();
            let origin = origins.get(id).map_or(origin, |known| origin.max(*known));
            images.values().any(|record| record.id == id)
                && origins.insert(id.to_owned(), origin) != Some(origin)
        });
    }

    /// Whether the image came from a registry or was loaded. The earliest records do not tell;
    /// then a digest is the sign, although the containerd image store gives every image one.
    pub(super) fn is_from_registry_or_loaded(&self, image: &Image) -> bool {
        let origin = self.origins.lock().get(&image.id).copied();
        origin.map_or(!image.digests.is_empty(), |origin| origin >= Origin::Registry)
    }

    /// Whether garbage collection treats the image with this id as a loaded one.
    pub(super) fn is_loaded(&self, id: &str) -> bool {
        matches!(self.origins.lock().get(id), Some(Origin::Loaded | Origin::NodeOrLoaded))
    }

    /// The records without those of a loaded image's tags, since it may have no other copy.
    pub(super) fn removable_records(&self) -> BTreeMap<String, PullRecord> {
        let mut records = self.all();
        records.retain(|name, PullRecord { id, .. }| name == id || !self.is_loaded(id));
        records
    }

    /// The error, if the file is unreadable.
    pub(super) fn unreadable_file_error(&self) -> Option<&str> {
        self.unreadable.as_ref().map(|unreadable| unreadable.message.as_str())
    }

    /// Adds to the verified access of an image, and returns it; `None` if the file is sound.
    fn extend_verified_access(&self, id: &str, added: &Access) -> Option<Access> {
        let mut verified = self.unreadable.as_ref()?.verified.lock();
        let access = verified.entry(id.to_owned()).or_insert_with(|| Access::of([]));
        access.extend(added.clone());
        Some(access.clone())
    }

    /// Records the start of a pull whose result only these pods may use.
    pub fn begins(&self, name: &str, access: &Access, now: Timestamp) {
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

    /// Notes the user's own image before a pull of its name, whose start writes the file.
    pub(super) fn record_preloaded_image(&self, name: &str, id: &str, used: Timestamp) {
        let record =
            PullRecord { id: id.to_owned(), used, access: Access::Everybody, pulling: None };
        self.images.lock().insert(canonical(name) + PRELOADED_SUFFIX, record);
    }

    /// Whether the image may have come by a pull whose end was not recorded.
    pub(super) fn is_from_unfinished_pull(&self, name: &str, image: &Image) -> bool {
        self.get(name).is_some_and(|record| record.pulling.is_some() && record.id != image.id)
            && self
                .get(&(canonical(name) + PRELOADED_SUFFIX))
                .is_none_or(|preloaded| preloaded.id != image.id)
    }

    /// The record of a name.
    pub(super) fn get(&self, name: &str) -> Option<PullRecord> {
        self.images.lock().get(&canonical(name)).cloned()
    }

    /// The file, if it lacks the last change.
    pub(super) fn file_if_write_failed(&self) -> Option<&Path> {
        self.file.as_deref().filter(|_| self.last_write_failed.load(Ordering::Relaxed))
    }

    /// Records the end of a pull that brought no new image.
    pub fn failed(&self, name: &str) {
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

    /// Records a pulled image and its access. The image that had the name is kept under
    /// its id.
    pub fn brought(&self, name: &str, id: &str, access: Access, now: Timestamp) {
        self.extend_verified_access(id, &access);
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

    /// Extends the access to an image that Skiff pulled.
    pub fn opened(&self, id: &str, access: &Access) {
        self.extend_verified_access(id, access);
        self.edit_and_save(|images| {
            let mut changed = false;
            for record in images.values_mut().filter(|record| record.id == id) {
                changed |= record.access.extend(access.clone());
            }
            changed
        });
    }

    /// The pods that may use a local image. An image with a name that another user gave
    /// it is available to all.
    pub fn access(&self, image: &Image) -> Access {
        if let Some(verified) = self.extend_verified_access(&image.id, &Access::of([])) {
            return verified;
        }
        let neighbours = match self.read_neighbour_records() {
            Ok(records) => records,
            Err(error) => {
                tracing::error!(%error, "local images are withheld; restore or remove that file");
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
        // Combine the access from the records of this image id and from unfinished pulls of the
        // image's names.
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

    /// Whether another node of a lab has pulled this image under this name with a secret.
    pub(super) fn is_restricted_by_neighbour(&self, name: &str, id: &str) -> bool {
        self.read_neighbour_records().unwrap_or_default().iter().any(|(record_name, record)| {
            *record_name == canonical(name) && record.id == id && record.access != Access::Everybody
        })
    }

    /// The records of the other nodes of a lab.
    fn read_neighbour_records(&self) -> io::Result<Vec<(String, PullRecord)>> {
        let mut records = Vec::new();
        for machine in
            self.lab_dir.as_ref().map(std::fs::read_dir).transpose()?.into_iter().flatten()
        {
            let file = machine?.path().join(RECORDS_FILE);
            if Some(&file) != self.file.as_ref() {
                let with_file_name =
                    |error| io::Error::other(format!("{}: {error}", file.display()));
                let saved = read_records_file(&file).map_err(with_file_name)?.into_iter();
                records.extend(saved.map(|(name, saved)| (canonical(&name), saved.record)));
            }
        }
        Ok(records)
    }

    /// Records the use of an image. Kept only in memory: after a restart, an older time
    /// removes no image that is in use.
    pub fn used(&self, name: &str, now: Timestamp) {
        if let Some(record) = self.images.lock().get_mut(&canonical(name)) {
            record.used = now;
        }
    }

    /// Records the use of all images with containers; kept only in memory.
    pub fn in_use(&self, ids: &BTreeSet<String>, now: Timestamp) {
        for record in self.images.lock().values_mut().filter(|record| ids.contains(&record.id)) {
            record.used = now;
        }
    }

    /// Removes a record.
    pub fn gone(&self, name: &str) {
        self.edit_and_save(|images| {
            images.remove(&(canonical(name) + PRELOADED_SUFFIX));
            images.remove(&canonical(name)).is_some()
        });
    }

    /// The records of all pulls.
    pub fn all(&self) -> BTreeMap<String, PullRecord> {
        let mut records = self.images.lock().clone();
        records.retain(|name, _| !name.ends_with(PRELOADED_SUFFIX));
        records
    }

    /// Applies `edit`, and writes the file if it returns true.
    fn edit_and_save(&self, edit: impl FnOnce(&mut BTreeMap<String, PullRecord>) -> bool) {
        let mut images = self.images.lock();
        if edit(&mut images)
            && let Some(file) = &self.file
        {
            let written = write_records_file(file, &self.to_saved_records(&images)).inspect_err(|error| {
                tracing::warn!(%error, file = %file.display(), "the image pull records were not written");
            });
            self.last_write_failed.store(written.is_err(), Ordering::Relaxed);
        }
    }

    /// The records with their origins. Forgets the origins of all other images.
    fn to_saved_records(&self, images: &BTreeMap<String, PullRecord>) -> BTreeMap<String, Saved> {
        let mut origins = self.origins.lock();
        origins.retain(|id, _| images.values().any(|record| record.id == *id));
        let saved = |(name, record): (&String, &PullRecord)| {
            let origin = origins.get(&record.id).copied();
            let from_registry = origin.map(|origin| origin == Origin::Registry);
            let is_certain = |origin: &Origin| *origin != Origin::NodeOrLoaded;
            let loaded = origin.filter(is_certain).map(|origin| origin == Origin::Loaded);
            (name.clone(), Saved { record: record.clone(), from_registry, loaded })
        };
        images.iter().map(saved).collect()
    }
}

fn read_records_file(file: &Path) -> io::Result<BTreeMap<String, Saved>> {
    match std::fs::read(file) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(BTreeMap::new()),
        text => Ok(serde_json::from_slice(&text?)?),
    }
}

fn write_records_file(file: &Path, images: &BTreeMap<String, Saved>) -> io::Result<()> {
    if let Some(dir) = file.parent() {
        std::fs::create_dir_all(dir)?;
    }
    // Synced: losing the records in a power cut would open private images.
    skiff_files::replace(file, &serde_json::to_vec(images)?, skiff_files::Access::Private)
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
        // Simulates an agent that dies after Docker has the image.
        let records = PullRecords::open(dir.path());
        let arrived = image_with_tags("sha256:a", &["me/app:1"]);
        assert_eq!(records.access(&arrived), access_for("x"));
        records.failed("me/app:1");
        assert_eq!(records.access(&arrived), Access::Everybody, "somebody else's after a failure");
        assert!(records.all().is_empty());

        // The same name already has an image with other access.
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
