//! Reads and writes cgroup directories, for cgroup v1 and v2.
//!
//! cgroup v1 has one hierarchy (directory tree) for each controller, and v2 has a single hierarchy.
//! If a machine has both, the controllers are in v1. Cgroup paths are relative to the mount points
//! that the Docker daemon sees. They are opened through the daemon's root directory, which may
//! differ from the agent's.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use super::controllers::Controller;
use crate::runtime::Limits;

/// Parent cgroup of containers with Docker's `cgroupfs` driver.
pub(crate) const DOCKER: &str = "docker";
/// Parent cgroup of containers with Docker's `systemd` driver.
pub(crate) const SYSTEM_SLICE: &str = "system.slice";

/// The names of the kernel's cgroup controllers that enforce the resource limits of pods.
const CONTROLLERS: [&str; 3] = ["cpu", "memory", "pids"];
/// The name of the cgroup controller that limits huge pages.
const HUGE_PAGES: &str = "hugetlb";
/// The period to which a CPU quota applies, in microseconds.
const CPU_PERIOD_US: i64 = 100_000;

/// Mount points of cgroup hierarchies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Hierarchies {
    /// The mount points of the v1 hierarchies, by controller name. A hierarchy without a controller
    /// has the key `name=…`.
    v1: BTreeMap<String, PathBuf>,
    v2: Option<PathBuf>,
}

/// One value to write into a cgroup, as the controller's name, the file's name and the value.
type CgroupSetting = (&'static str, &'static str, String);

impl Hierarchies {
    /// Reads the cgroup hierarchies that are mounted for the process `pid`, or for this process if
    /// `pid` is `None`.
    pub(crate) fn of_process(pid: Option<i32>) -> io::Result<Self> {
        let process = pid.map_or_else(|| "self".to_owned(), |pid| pid.to_string());
        let mounts = std::fs::read(format!("/proc/{process}/mountinfo"))?;
        let mounts = String::from_utf8_lossy(&mounts);
        Ok(Self::parse(&mounts, &PathBuf::from(format!("/proc/{process}/root"))))
    }

    fn parse(mounts: &str, root: &Path) -> Self {
        let mut hierarchies = Self::default();
        for line in mounts.lines() {
            let Some((mount_fields, file_system_fields)) = line.split_once(" - ") else { continue };
            let Some(mount_point) = mount_fields.split_whitespace().nth(4) else { continue };
            let mut file_system_fields = file_system_fields.split_whitespace();
            let Some(kind) = file_system_fields.next() else { continue };
            let Some(options) = file_system_fields.nth(1) else { continue };
            let path = root.join(mount_point.trim_start_matches('/'));
            match kind {
                "cgroup2" => hierarchies.v2 = hierarchies.v2.or(Some(path)),
                "cgroup" => {
                    for controller in options.split(',').filter(|option| *option != "rw") {
                        hierarchies.v1.entry(controller.to_owned()).or_insert_with(|| path.clone());
                    }
                }
                _ => {}
            }
        }
        hierarchies
    }

    /// Returns whether the machine uses cgroup v2 (the unified hierarchy) for limits.
    pub(crate) fn is_unified(&self) -> bool {
        CONTROLLERS.iter().all(|controller| !self.v1.contains_key(*controller))
    }

    /// Returns the mount point of the v2 hierarchy, or `None` if the machine does not use cgroup v2
    /// for limits.
    pub(super) fn unified_mount_point(&self) -> Option<&Path> {
        self.v2.as_deref().filter(|_| self.is_unified())
    }

    /// Returns the controllers that are missing from the hierarchies in use. This does not read
    /// `/proc/cgroups`, because recent kernels list only the controllers that support v1 there.
    pub(super) fn missing_controllers(&self) -> io::Result<Vec<Controller>> {
        let mut missing = Controller::ALL.to_vec();
        if self.is_unified() {
            let tree =
                self.v2.as_ref().ok_or_else(|| io::Error::other("no cgroups are mounted"))?;
            let names = std::fs::read_to_string(tree.join("cgroup.controllers"))?;
            missing.retain(|controller| {
                names.split_whitespace().all(|name| name != controller.name())
            });
        } else {
            let quota = self.v1.get("cpu").map(|tree| tree.join("cpu.cfs_quota_us").try_exists());
            let has_quota = quota.transpose()? == Some(true);
            missing.retain(|controller| match controller {
                Controller::Cpu => !has_quota,
                _ => !self.v1.contains_key(controller.name()),
            });
        }
        Ok(missing)
    }

    /// Creates `cgroup` and sets its limits.
    pub(crate) fn make(
        &self,
        cgroup: &str,
        limits: &Limits,
        conversion: Conversion,
    ) -> io::Result<()> {
        if self.is_unified() {
            self.enable_controllers_in_parents(cgroup, &CONTROLLERS)?;
        }
        for (controller, file, value) in
            settings_for_limits(limits, self.is_unified().then_some(conversion))
        {
            let tree = self.v1.get(controller).or(self.v2.as_ref().filter(|_| self.is_unified()));
            let written = match tree {
                Some(tree) => ensure_file_value(&tree.join(cgroup), file, &value),
                None => Err(missing_controller_error()),
            };
            match written {
                // The kernel lacks the cgroup controller for this file. Ignore the error, because
                // the value would not have set a limit anyway.
                Err(error)
                    if error.kind() == ErrorKind::NotFound && sets_no_limit(file, &value) => {}
                Err(error) => return Err(prefix_error(error, file)),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Limits the huge pages of `cgroup`. If the kernel does not count huge pages, the limit is
    /// skipped, as in the kubelet.
    pub(crate) fn limit_huge_pages(&self, cgroup: &str, limits: &Limits) -> io::Result<()> {
        if limits.huge_pages.is_empty() {
            return Ok(());
        }
        let (tree, limit) = match (self.v1.get(HUGE_PAGES), &self.v2) {
            (Some(tree), _) => (tree, "limit_in_bytes"),
            (None, Some(tree)) if self.is_unified() => {
                self.enable_controllers_in_parents(cgroup, &[HUGE_PAGES])?;
                (tree, "max")
            }
            _ => return Ok(()),
        };
        for (page, bytes) in &limits.huge_pages {
            let file = format!("{HUGE_PAGES}.{}.{limit}", format_page_size(*page));
            match ensure_file_value(&tree.join(cgroup), &file, &bytes.to_string()) {
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    tracing::debug!(cgroup, file, "the kernel does not limit these huge pages");
                }
                Err(error) => return Err(prefix_error(error, &file)),
                Ok(()) => {}
            }
        }
        Ok(())
    }

    /// Returns whether huge pages have their own v1 hierarchy, which systemd does not manage.
    pub(crate) fn counts_huge_pages_apart(&self) -> bool {
        self.v1.contains_key(HUGE_PAGES)
    }

    /// Creates the parents of `cgroup` in the v2 hierarchy. Enables `controllers` in each parent,
    /// so that `cgroup` can use them.
    fn enable_controllers_in_parents(&self, cgroup: &str, controllers: &[&str]) -> io::Result<()> {
        let mut parent =
            self.v2.clone().ok_or_else(|| prefix_error(missing_controller_error(), "cgroup2"))?;
        let mut parts = Path::new(cgroup).components().peekable();
        while let Some(part) = parts.next() {
            enable_subtree_controllers(&parent, controllers)?;
            parent.push(part);
            if parts.peek().is_some() {
                make_dir(&parent)?;
            }
        }
        Ok(())
    }

    /// Returns whether `cgroup` exists in at least one hierarchy.
    pub(crate) fn has(&self, cgroup: &str) -> bool {
        self.mount_points().iter().any(|tree| tree.join(cgroup).exists())
    }

    /// Removes `cgroup` from all hierarchies, because Docker creates a container's parent cgroup in
    /// every hierarchy.
    pub(crate) fn remove(&self, cgroup: &str) -> io::Result<()> {
        for tree in self.mount_points() {
            let path = tree.join(cgroup);
            remove_tree(&path).map_err(|error| prefix_error(error, &path.display().to_string()))?;
        }
        Ok(())
    }

    /// Returns the names of all cgroups directly below `docker` and `system.slice`, which is where
    /// Docker puts the cgroups of containers.
    pub(crate) fn children(&self) -> BTreeSet<String> {
        let mut names = BTreeSet::new();
        for tree in self.mount_points() {
            for parent in [DOCKER, SYSTEM_SLICE] {
                let entries = std::fs::read_dir(tree.join(parent)).into_iter().flatten().flatten();
                names.extend(entries.filter_map(|entry| entry.file_name().into_string().ok()));
            }
        }
        names
    }

    fn mount_points(&self) -> BTreeSet<&PathBuf> {
        self.v1.values().chain(&self.v2).collect()
    }
}

/// The formula that converts the CPU shares of cgroup v1 (2 to 262,144) to a weight of cgroup v2 (1
/// to 10,000). The kernel compares a pod's weight with the weights of containers, so the agent must
/// use the same formula as runc.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conversion {
    /// Converts CPU shares (cgroup v1) to a CPU weight (cgroup v2) as runc does up to version
    /// 1.3.1. The default of 1,024 shares becomes a weight of 39.
    Linear,
    /// Converts CPU shares (cgroup v1) to a CPU weight (cgroup v2) as runc does since version
    /// 1.3.2. The minimum, default and maximum shares become the minimum, default and maximum
    /// weight. So 1,024 shares become the kernel's default weight of 100.
    Fitted,
}

impl Conversion {
    /// Returns the formula that this version of runc uses to convert CPU shares (cgroup v1) to a
    /// CPU weight (cgroup v2).
    pub(crate) fn of_runc(version: &str) -> Self {
        let mut numbers = version.split(['.', '-', '+']).map(|part| part.parse().unwrap_or(0));
        let mut next = || numbers.next().unwrap_or(0);
        let version: (u32, u32, u32) = (next(), next(), next());
        if version >= (1, 3, 2) { Self::Fitted } else { Self::Linear }
    }

    /// Converts cgroup v1 CPU shares to a cgroup v2 CPU weight.
    pub(crate) fn weight(self, cpu_shares: i64) -> i64 {
        let shares = cpu_shares.clamp(2, 262_144);
        match self {
            Self::Linear => 1 + (shares - 2) * 9_999 / 262_142,
            Self::Fitted => {
                // Compute the CPU weight from the shares. As a function of log2(shares),
                // log10(weight) is a parabola through the points (1, 0), (10, 2) and (18, 4).
                let log = (shares as f64).log2();
                let exponent = (log * log + 125.0 * log - 126.0) / 612.0;
                // Subtract a tiny amount, so that a floating-point error does not round an exact
                // power of ten up.
                (10_f64.powf(exponent) - 1e-6).ceil() as i64
            }
        }
    }
}

/// Returns the cgroup files and values that enforce `limits`. For cgroup v2, `unified` is the
/// formula for CPU weights. For cgroup v1, it is `None`.
fn settings_for_limits(limits: &Limits, unified: Option<Conversion>) -> Vec<CgroupSetting> {
    let format_limit = |value: Option<i64>, unlimited: &str| {
        value.map_or_else(|| unlimited.to_owned(), |value| value.to_string())
    };
    let shares = limits.cpu_shares.unwrap_or(1024);
    let pids = ("pids", "pids.max", format_limit(limits.pids, "max"));
    if let Some(conversion) = unified {
        let quota = format!("{} {CPU_PERIOD_US}", format_limit(limits.cpu_quota_us, "max"));
        return vec![
            ("cpu", "cpu.weight", conversion.weight(shares).to_string()),
            ("cpu", "cpu.max", quota),
            ("memory", "memory.max", format_limit(limits.memory_bytes, "max")),
            pids,
        ];
    }
    vec![
        ("cpu", "cpu.shares", shares.to_string()),
        ("cpu", "cpu.cfs_period_us", CPU_PERIOD_US.to_string()),
        ("cpu", "cpu.cfs_quota_us", format_limit(limits.cpu_quota_us, "-1")),
        // Without this setting, old kernels do not count the memory of child cgroups.
        ("memory", "memory.use_hierarchy", "1".into()),
        ("memory", "memory.limit_in_bytes", format_limit(limits.memory_bytes, "-1")),
        pids,
    ]
}

/// Formats a page size as it appears in the names of cgroup files, such as `2MB`.
fn format_page_size(bytes: i64) -> String {
    match bytes {
        _ if bytes >= 1 << 30 => format!("{}GB", bytes >> 30),
        _ if bytes >= 1 << 20 => format!("{}MB", bytes >> 20),
        _ => format!("{}KB", bytes >> 10),
    }
}

/// Returns true if writing `value` to the cgroup file `file` sets no resource limit. Either the
/// value means "unlimited", or the file is not for a limit. For example, the files for the CPU
/// weight and the CPU period are not for limits.
fn sets_no_limit(file: &str, value: &str) -> bool {
    let is_auxiliary_file =
        ["cpu.shares", "cpu.weight", "cpu.cfs_period_us", "memory.use_hierarchy"].contains(&file);
    is_auxiliary_file || value == "-1" || value.starts_with("max")
}

fn ensure_file_value(dir: &Path, file: &str, value: &str) -> io::Result<()> {
    make_dir(dir)?;
    let path = dir.join(file);
    if std::fs::read_to_string(&path)?.trim() == value {
        return Ok(());
    }
    std::fs::write(path, value)
}

fn make_dir(dir: &Path) -> io::Result<()> {
    std::fs::create_dir_all(dir).map_err(|error| match error.kind() {
        // Do not return `NotFound`, because callers take that error to mean that the kernel lacks a
        // cgroup controller, such as `memory`.
        ErrorKind::NotFound => io::Error::other(error),
        _ => error,
    })
}

/// Enables `controllers` for the children of the cgroup `dir`. Controllers that `dir` itself lacks
/// are skipped.
fn enable_subtree_controllers(dir: &Path, controllers: &[&str]) -> io::Result<()> {
    let words = |file| -> io::Result<BTreeSet<String>> {
        let text = std::fs::read_to_string(dir.join(file));
        let text = text.map_err(|error| prefix_error(error, file))?;
        Ok(text.split_whitespace().map(str::to_owned).collect())
    };
    let available = words("cgroup.controllers")?;
    let enabled = words("cgroup.subtree_control")?;
    let missing = controllers
        .iter()
        .filter(|controller| available.contains(**controller) && !enabled.contains(**controller));
    let text: Vec<_> = missing.map(|controller| format!("+{controller}")).collect();
    if text.is_empty() {
        return Ok(());
    }
    let file = "cgroup.subtree_control";
    std::fs::write(dir.join(file), text.join(" ")).map_err(|error| prefix_error(error, file))
}

/// Removes a cgroup and its child cgroups. Only the directories must be removed, because the kernel
/// removes the files in them.
fn remove_tree(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        other => other?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_tree(&entry.path())?;
        }
    }
    match std::fs::remove_dir(dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

fn missing_controller_error() -> io::Error {
    io::Error::new(ErrorKind::NotFound, "the machine does not have this cgroup controller")
}

fn prefix_error(error: io::Error, prefix: &str) -> io::Error {
    io::Error::new(error.kind(), format!("{prefix}: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HYBRID: &str = "\
29 28 0:26 / /sys/fs/cgroup/unified rw,nosuid shared:9 - cgroup2 cgroup2 rw
30 28 0:27 / /sys/fs/cgroup/cpu,cpuacct rw,nosuid shared:10 - cgroup cgroup rw,cpu,cpuacct
31 28 0:28 / /sys/fs/cgroup/memory rw,nosuid shared:11 - cgroup cgroup rw,memory
32 28 0:29 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids
33 28 0:30 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd
34 28 0:31 / / rw - ext4 /dev/vda rw
";

    const LIMITS: Limits = Limits {
        cpu_shares: Some(512),
        cpu_quota_us: Some(50_000),
        memory_bytes: Some(64 << 20),
        pids: Some(100),
        huge_pages: BTreeMap::new(),
    };

    #[test]
    fn mounts_are_parsed_by_controller() {
        let hybrid = Hierarchies::parse(HYBRID, Path::new("/proc/7/root"));
        assert!(!hybrid.is_unified());
        let mount_point = |name: &str| hybrid.v1.get(name).map(|path| path.to_str().unwrap());
        assert_eq!(mount_point("cpu"), Some("/proc/7/root/sys/fs/cgroup/cpu,cpuacct"));
        assert_eq!(mount_point("name=systemd"), Some("/proc/7/root/sys/fs/cgroup/systemd"));
        assert_eq!(hybrid.mount_points().len(), 5);
        let only = "29 28 0:26 / /sys/fs/cgroup rw shared:9 - cgroup2 cgroup2 rw,nsdelegate\n";
        let unified = Hierarchies::parse(only, Path::new("/"));
        assert!(unified.is_unified());
        assert_eq!(unified.v2.unwrap(), Path::new("/sys/fs/cgroup"));
    }

    #[test]
    fn limits_are_written_for_v1_and_v2() {
        let words = |limits: &Limits, unified: bool| -> Vec<String> {
            let all =
                settings_for_limits(limits, unified.then_some(Conversion::Linear)).into_iter();
            all.map(|(_, file, value)| format!("{file}={value}")).collect()
        };
        let expected = ["cpu.weight=20", "cpu.max=50000 100000", "memory.max=67108864"];
        assert_eq!(words(&LIMITS, true)[..3], expected);
        let none = ["cpu.weight=39", "cpu.max=max 100000", "memory.max=max", "pids.max=max"];
        assert_eq!(words(&Limits::default(), true), none);
        let first = words(&LIMITS, false);
        for expected in
            ["cpu.shares=512", "cpu.cfs_quota_us=50000", "memory.limit_in_bytes=67108864"]
        {
            assert!(first.iter().any(|found| found == expected), "{expected}: {first:?}");
        }
        assert!(words(&Limits::default(), false).contains(&"cpu.cfs_quota_us=-1".into()));
    }

    #[test]
    fn weights_match_those_of_containers() {
        let shares = [2, 102, 1024, 262_144, 0];
        for (runc, expected) in [
            ("1.1.5", [1, 4, 39, 10_000, 1]),
            ("1.3.1", [1, 4, 39, 10_000, 1]),
            ("", [1, 4, 39, 10_000, 1]),
            ("1.3.2", [1, 17, 100, 10_000, 1]),
            ("1.3.3+ds1", [1, 17, 100, 10_000, 1]),
            ("1.4.0-rc.2", [1, 17, 100, 10_000, 1]),
        ] {
            let conversion = Conversion::of_runc(runc);
            assert_eq!(shares.map(|shares| conversion.weight(shares)), expected, "{runc:?}");
        }
    }

    /// Creates a directory with the files that the kernel would create.
    fn create_fake_cgroup(root: &Path, cgroup: &str, files: &[&str]) {
        std::fs::create_dir_all(root.join(cgroup)).unwrap();
        files.iter().for_each(|file| std::fs::write(root.join(cgroup).join(file), "x").unwrap());
    }

    #[test]
    fn missing_controllers_are_found_in_v1_and_v2() {
        use Controller::{Cpu, Memory, Pids};
        let dir = tempfile::tempdir().unwrap();
        let missing = |mounts: &str| Hierarchies::parse(mounts, dir.path()).missing_controllers();
        assert_eq!(missing(HYBRID).unwrap(), [Cpu], "without quotas");
        create_fake_cgroup(dir.path(), "sys/fs/cgroup/cpu,cpuacct", &["cpu.cfs_quota_us"]);
        assert_eq!(missing(&HYBRID.replace("memory", "blkio")).unwrap(), [Memory]);
        for (names, expected) in [("cpu memory pids\n", vec![]), ("cpuset memory", vec![Cpu, Pids])]
        {
            std::fs::write(dir.path().join("cgroup.controllers"), names).unwrap();
            assert_eq!(missing("1 0 0:1 / / rw - cgroup2 cgroup2 rw").unwrap(), expected);
        }
        missing("").unwrap_err();
    }

    #[test]
    fn a_limit_that_cannot_be_set_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let found = Hierarchies { v1: BTreeMap::new(), v2: Some(dir.path().to_owned()) };
        for cgroup in [".", "docker"] {
            let files = ["cgroup.controllers", "cgroup.subtree_control"];
            create_fake_cgroup(dir.path(), cgroup, &files);
            std::fs::write(dir.path().join(cgroup).join(files[0]), "cpu io memory").unwrap();
        }
        let all = ["cpu.weight", "cpu.max", "memory.max"];
        create_fake_cgroup(dir.path(), "docker/pod", &all);
        let text = |file: &str| std::fs::read_to_string(dir.path().join(file)).unwrap();
        let error = found.make("docker/pod", &LIMITS, Conversion::Linear).unwrap_err().to_string();
        assert!(error.starts_with("pids.max: "), "{error}");
        assert_eq!(text("cgroup.subtree_control"), "+cpu +memory", "what it has itself");
        assert_eq!(text("docker/pod/memory.max"), "67108864");
        found.make("docker/pod", &Limits { pids: None, ..LIMITS }, Conversion::Linear).unwrap();
        let nowhere =
            Hierarchies::default().make("docker/pod", &LIMITS, Conversion::Linear).unwrap_err();
        assert!(nowhere.to_string().contains("cgroup2"), "{nowhere}");
    }

    #[test]
    fn huge_pages_are_limited_if_the_kernel_counts_them() {
        let dir = tempfile::tempdir().unwrap();
        let text = |file: &str| std::fs::read_to_string(dir.path().join(file)).unwrap();
        let limits =
            Limits { huge_pages: [(2 << 20, 64 << 20), (1 << 30, 0)].into(), ..Limits::default() };
        let unified = Hierarchies { v1: BTreeMap::new(), v2: Some(dir.path().to_owned()) };
        for cgroup in [".", "docker"] {
            create_fake_cgroup(
                dir.path(),
                cgroup,
                &["cgroup.controllers", "cgroup.subtree_control"],
            );
            std::fs::write(dir.path().join(cgroup).join("cgroup.controllers"), "cpu hugetlb")
                .unwrap();
        }
        // The cgroup has a file for 2MB pages, but none for 1GB pages.
        create_fake_cgroup(dir.path(), "docker/pod", &["hugetlb.2MB.max"]);
        unified.limit_huge_pages("docker/pod", &limits).unwrap();
        assert_eq!(text("docker/pod/hugetlb.2MB.max"), "67108864");
        assert_eq!(text("docker/cgroup.subtree_control"), "+hugetlb");

        let v1 = [(HUGE_PAGES.to_owned(), dir.path().join("v1")), ("cpu".into(), "/none".into())];
        let first = Hierarchies { v1: v1.into(), v2: None };
        let files = ["hugetlb.2MB.limit_in_bytes", "hugetlb.1GB.limit_in_bytes"];
        create_fake_cgroup(dir.path(), "v1/docker/pod", &files);
        first.limit_huge_pages("docker/pod", &limits).unwrap();
        assert_eq!(files.map(|file| text(&format!("v1/docker/pod/{file}"))), ["67108864", "0"]);

        let uncounted = Hierarchies { v1: [("cpu".into(), "/none".into())].into(), v2: None };
        uncounted.limit_huge_pages("docker/pod", &limits).unwrap();
        assert_eq!(format_page_size(64 << 10), "64KB");
    }

    #[test]
    fn removal_is_recursive_and_repeatable() {
        let dir = tempfile::tempdir().unwrap();
        let trees = ["cpu", "memory"].map(|name| (name.to_owned(), dir.path().join(name)));
        let found = Hierarchies { v1: trees.into(), v2: None };
        create_fake_cgroup(dir.path(), "memory/docker/skiff-1-u/left", &[]);
        assert!(found.has("docker/skiff-1-u"));
        assert_eq!(found.children(), BTreeSet::from(["skiff-1-u".to_owned()]));
        for _ in 0..2 {
            found.remove("docker/skiff-1-u").unwrap();
            assert!(!found.has("docker/skiff-1-u") && found.has("docker"));
        }
    }
}
