//! Reads users and groups from an image's `/etc/passwd` and `/etc/group`.
//!
//! If a container's user has no explicit group, Docker reads these files itself. It then adds the
//! user's primary group from `/etc/passwd`, and the supplementary groups from `/etc/group`. If the
//! user has an explicit group, Docker reads neither file.
//!
//! Kubernetes needs two more combinations (see `supplementalGroupsPolicy`). The first has both a
//! `runAsGroup` and the image's supplementary groups. The second has neither of them. For these
//! cases, the agent reads the files. It does so once per image, from a container that is never
//! started.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tracing::warn;

use crate::config::Config;
use crate::runtime::{ContainerSpec, Image, Runtime, RuntimeError, labels};

/// The maximum number of images in the cache. If the cache is full, it is cleared before another
/// image is added.
const MAX_CACHED_IMAGES: usize = 256;

/// The users and groups that one image defines in `/etc/passwd` and `/etc/group`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ImageUsers {
    /// The users in `/etc/passwd`, in the order of the file.
    users: Vec<PasswdEntry>,
    /// The groups in `/etc/group`.
    groups: Vec<GroupEntry>,
}

/// One user in `/etc/passwd`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct PasswdEntry {
    name: String,
    uid: i64,
    primary_gid: i64,
}

impl PasswdEntry {
    /// Parses a line of the form `NAME:PASSWORD:UID:GID:...`. Returns `None` if it is invalid.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.trim().split(':').collect();
        let name = *fields.first()?;
        let uid = fields.get(2)?.parse().ok()?;
        let primary_gid = fields.get(3)?.parse().ok()?;
        Some(Self { name: name.to_owned(), uid, primary_gid })
    }
}

/// One group in `/etc/group`.
#[derive(Debug, Clone, PartialEq, Eq)]
struct GroupEntry {
    gid: i64,
    /// The names of the users who belong to the group.
    members: Vec<String>,
}

impl GroupEntry {
    /// Parses a line of the form `NAME:PASSWORD:GID:MEMBERS`. Returns `None` if it is invalid.
    fn parse(line: &str) -> Option<Self> {
        let fields: Vec<&str> = line.trim().split(':').collect();
        let gid = fields.get(2)?.parse().ok()?;
        let members = fields.get(3)?.split(',').map(|name| name.trim().to_owned()).collect();
        Some(Self { gid, members })
    }
}

impl ImageUsers {
    /// Parses the texts of `/etc/passwd` and `/etc/group`. Invalid lines are skipped.
    pub(crate) fn parse(passwd: &str, group: &str) -> Self {
        Self {
            users: passwd.lines().filter_map(PasswdEntry::parse).collect(),
            groups: group.lines().filter_map(GroupEntry::parse).collect(),
        }
    }

    /// Returns the primary group ID of `user`, which is a user name or a numeric user ID. The image
    /// may not define the user. The result is then group 0 for a numeric ID, and `None` for a name.
    pub(crate) fn own_group(&self, user: &str) -> Option<i64> {
        if let Some(entry) = self.find_user(user) {
            return Some(entry.primary_gid);
        }
        let is_numeric_id = user.parse::<i64>().is_ok();
        is_numeric_id.then_some(0)
    }

    /// Returns the IDs of the user's supplementary groups, which come in addition to the primary
    /// group. These are the groups in `/etc/group` that list the user as a member.
    pub(crate) fn further_groups(&self, user: &str) -> Vec<i64> {
        let Some(entry) = self.find_user(user) else { return Vec::new() };
        let user_groups = self.groups.iter().filter(|group| group.members.contains(&entry.name));
        user_groups.map(|group| group.gid).collect()
    }

    /// Finds a user in `/etc/passwd` by name or by numeric ID.
    fn find_user(&self, name_or_id: &str) -> Option<&PasswdEntry> {
        let uid = name_or_id.parse::<i64>().ok();
        self.users.iter().find(|entry| entry.name == name_or_id || Some(entry.uid) == uid)
    }
}

/// Caches the users and groups of each image, so that an image's files are read only once.
#[derive(Default)]
pub(crate) struct ImageUsersCache {
    users_by_image_id: Mutex<HashMap<String, Arc<OnceCell<Arc<ImageUsers>>>>>,
}

impl ImageUsersCache {
    /// Returns the users and groups of an image. The first call for an image reads them from its
    /// files, and later calls use the cache.
    pub(crate) async fn of(
        &self,
        image: &Image,
        runtime: &dyn Runtime,
        config: &Config,
    ) -> Result<Arc<ImageUsers>, RuntimeError> {
        let cell = {
            let mut cached = self.users_by_image_id.lock();
            if cached.len() >= MAX_CACHED_IMAGES && !cached.contains_key(&image.id) {
                cached.clear();
            }
            cached.entry(image.id.clone()).or_default().clone()
        };
        let read_users = || async { read_image_users(image, runtime, config).await.map(Arc::new) };
        cell.get_or_try_init(read_users).await.cloned()
    }
}

/// Reads the image's `/etc/passwd` and `/etc/group` from a temporary container that is never
/// started.
async fn read_image_users(
    image: &Image,
    runtime: &dyn Runtime,
    config: &Config,
) -> Result<ImageUsers, RuntimeError> {
    let mut labels = config.container_labels();
    // Label the temporary container as a sandbox without a pod, so that the agent does not measure
    // its resource usage.
    labels.insert(labels::CONTAINER.into(), labels::SANDBOX.into());
    let digest = image.id.trim_start_matches("sha256:");
    let spec = ContainerSpec {
        name: format!("skiff_{}_accounts_{}_{digest}", config.instance, config.node_name),
        labels,
        image: image.id.clone(),
        entrypoint: vec!["/".into()],
        network: "none".into(),
        ..ContainerSpec::default()
    };
    // If an earlier agent was killed here, a container with this name may still exist.
    runtime.remove(&spec.name).await?;
    let id = runtime.create(&spec).await?;
    let files =
        tokio::try_join!(runtime.file(&id, "/etc/passwd"), runtime.file(&id, "/etc/group"),);
    if let Err(error) = runtime.remove(&id).await {
        warn!(
            %error,
            id,
            "cannot remove the temporary container from which an image's /etc/passwd and \
             /etc/group were read"
        );
    }
    let (passwd, group) = files?;
    // A missing file counts as an empty file.
    let passwd = passwd.unwrap_or_default();
    let group = group.unwrap_or_default();
    Ok(ImageUsers::parse(&String::from_utf8_lossy(&passwd), &String::from_utf8_lossy(&group)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::runtime::fake::FakeRuntime;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\napp:x:1000:1001::/:\n# none\nbad:x:a:b\n";
    const GROUP: &str = "root:x:0:\nwheel:x:10:root, app\nimage:x:50000:app\nnobody:x:65534\n";

    #[test]
    fn users_have_primary_and_supplementary_groups() {
        let users = ImageUsers::parse(PASSWD, GROUP);
        let cases = [
            ("1000", Some(1001), vec![10, 50000]),
            ("app", Some(1001), vec![10, 50000]),
            ("0", Some(0), vec![10]),
            ("4711", Some(0), vec![]),
            ("nobody", None, vec![]),
        ];
        for (user, primary, supplementary) in cases {
            assert_eq!(users.own_group(user), primary, "{user}");
            assert_eq!(users.further_groups(user), supplementary, "{user}");
        }
        assert_eq!(ImageUsers::default().own_group("1000"), Some(0));
    }

    #[tokio::test]
    async fn images_are_read_once_and_the_container_is_removed() {
        let fake = FakeRuntime::new();
        fake.add_image("img:1");
        fake.set_file("img:1", "/etc/passwd", PASSWD);
        let image = fake.image("img:1").await.unwrap().unwrap();
        let config = Config::new("n1", "/data");
        let cache = ImageUsersCache::default();
        let (first, second) =
            tokio::join!(cache.of(&image, &fake, &config), cache.of(&image, &fake, &config));
        assert_eq!(first.unwrap(), second.unwrap());
        assert_eq!(cache.of(&image, &fake, &config).await.unwrap().own_group("app"), Some(1001));
        let created = fake.calls().iter().filter(|call| call.starts_with("create ")).count();
        assert_eq!(created, 1);
        assert!(fake.list(&BTreeMap::new()).await.unwrap().is_empty());
    }
}
