//! Reads the machine's resources from `/proc` and the file systems.

use std::collections::BTreeMap;
use std::fs;
use std::io;
use std::path::Path;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use nix::sys::statvfs::statvfs;
use skiff_api::pod::parse_quantity;
use skiff_api::quantity::Quantity as Amount;

use crate::config::thresholds::{Bounds, Signal};

/// The machine's properties at the start of the agent.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    /// The number of CPUs that the agent's process may use. The kubelet differs here, and counts
    /// all CPUs of the machine.
    cpus: usize,
    /// Total memory in bytes.
    pub memory_bytes: u64,
    disk_bytes: u64,
    huge_pages: BTreeMap<String, u64>,
    /// The kernel's boot ID, which changes with every boot.
    pub(super) boot_id: String,
    /// The machine's ID from `/etc/machine-id`, which remains the same across reboots.
    pub(super) machine_id: String,
    pub(super) system_uuid: String,
    pub(super) kernel: String,
}

impl Machine {
    /// Reads the properties of this machine. The disk that contains `data_dir` is measured as the
    /// storage for pods.
    pub(crate) fn read(data_dir: &Path) -> io::Result<Self> {
        let line = |path: &str| fs::read_to_string(path).map(|text| text.trim().to_owned());
        let machine_id = line("/etc/machine-id")
            .or_else(|_| line("/var/lib/dbus/machine-id"))
            .unwrap_or_default();
        Ok(Self {
            cpus: std::thread::available_parallelism()?.get(),
            memory_bytes: parse_meminfo_bytes(&super::memory::read_meminfo()?, "MemTotal")
                .unwrap_or_default(),
            disk_bytes: statvfs(data_dir)
                .map(|disk| disk.blocks() * disk.fragment_size())
                .unwrap_or_default(),
            huge_pages: huge_pages(),
            boot_id: crate::boot::boot_id(),
            // Read the system's UUID from `product_uuid`. That file often cannot be read in virtual
            // machines, so fall back to the machine ID.
            system_uuid: line("/sys/class/dmi/id/product_uuid")
                .unwrap_or_else(|_| machine_id.clone()),
            machine_id,
            kernel: line("/proc/sys/kernel/osrelease")?,
        })
    }

    /// Returns the node's capacity, including `max_pods` and the `extended` resources.
    pub(super) fn capacity(
        &self,
        max_pods: u32,
        extended: &BTreeMap<String, String>,
    ) -> BTreeMap<String, Quantity> {
        let mut resources: BTreeMap<String, Quantity> = [
            ("cpu", self.cpus.to_string()),
            ("memory", format!("{}Ki", self.memory_bytes >> 10)),
            ("ephemeral-storage", format!("{}Ki", self.disk_bytes >> 10)),
            ("pods", max_pods.to_string()),
        ]
        .into_iter()
        .map(|(name, amount)| (name.to_owned(), Quantity(amount)))
        .collect();
        resources.extend(
            self.huge_pages.iter().map(|(name, bytes)| (name.clone(), Quantity(bytes.to_string()))),
        );
        resources
            .extend(extended.iter().map(|(name, amount)| (name.clone(), Quantity(amount.clone()))));
        resources
    }
}

/// Computes the allocatable resources. They are `capacity` minus the reserved resources, the hard
/// eviction thresholds and the memory of huge pages.
pub(super) fn compute_allocatable(
    capacity: &BTreeMap<String, Quantity>,
    reserved: &BTreeMap<String, Amount>,
    hard: &Bounds,
) -> BTreeMap<String, Quantity> {
    let bytes = |amount: &Quantity| parse_quantity(amount).map_or(0, Amount::bytes);
    let huge_page_bytes: i64 = capacity
        .iter()
        .filter(|(name, _)| name.starts_with("hugepages-"))
        .map(|(_, amount)| bytes(amount))
        .sum();
    let mut allocatable = capacity.clone();
    for (name, signal) in [
        ("cpu", None),
        ("memory", Some(Signal::Memory)),
        ("ephemeral-storage", Some(Signal::Nodefs)),
    ] {
        let Some(total) = capacity.get(name).and_then(parse_quantity) else { continue };
        let threshold =
            signal.and_then(|signal| hard.get(&signal)).filter(|bound| bound.is_enabled());
        let threshold_bytes: i64 = threshold.map_or(0, |bound| {
            let total_bytes = u64::try_from(total.bytes()).unwrap_or(0);
            bound.of(total_bytes).try_into().unwrap_or(i64::MAX)
        });
        let huge_bytes = if name == "memory" { huge_page_bytes } else { 0 };
        let reserved_millis = reserved.get(name).map_or(0, |amount| amount.millis());
        let unavailable_bytes = threshold_bytes.saturating_add(huge_bytes);
        let unavailable_millis =
            reserved_millis.saturating_add(unavailable_bytes.saturating_mul(1000));
        if unavailable_millis > 0 {
            let millis = total.millis().saturating_sub(unavailable_millis).max(0);
            let text = if name == "cpu" {
                Amount::from_millis(millis).to_string()
            } else {
                format!("{}Ki", (millis / 1000) >> 10)
            };
            allocatable.insert(name.to_owned(), Quantity(text));
        }
    }
    allocatable
}

/// Returns the value of `key` in bytes, from a text in the format of `/proc/meminfo`.
pub(crate) fn parse_meminfo_bytes(text: &str, key: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Returns the bytes of preallocated huge pages for each page size, by resource name such as
/// `hugepages-2Mi`.
fn huge_pages() -> BTreeMap<String, u64> {
    let mut bytes_by_resource = BTreeMap::new();
    let Ok(sizes) = fs::read_dir("/sys/kernel/mm/hugepages") else { return bytes_by_resource };
    for size in sizes.flatten() {
        let name = size.file_name().to_string_lossy().into_owned();
        let kib = name
            .strip_prefix("hugepages-")
            .and_then(|rest| rest.strip_suffix("kB")?.parse::<u64>().ok());
        let count = fs::read_to_string(size.path().join("nr_hugepages"))
            .ok()
            .and_then(|text| text.trim().parse::<u64>().ok());
        if let Some(kib) = kib
            && let Some(count) = count
        {
            let unit = Amount::from_bytes(i64::try_from(kib << 10).unwrap_or(i64::MAX));
            bytes_by_resource.insert(format!("hugepages-{unit}"), count * (kib << 10));
        }
    }
    bytes_by_resource
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn meminfo_is_in_bytes() {
        let text = "MemTotal:       24687772 kB\nMemFree:  1 kB\nMemAvailable: 100 kB\n";
        assert_eq!(parse_meminfo_bytes(text, "MemTotal"), Some(24_687_772 << 10));
        assert_eq!(parse_meminfo_bytes(text, "MemAvailable"), Some(100 << 10));
        assert_eq!(parse_meminfo_bytes(text, "Mem"), None);
    }

    #[test]
    fn reserved_resources_are_not_allocatable() {
        use crate::config::thresholds::read_thresholds;
        let quantities = |all: &[(&str, &str)]| -> BTreeMap<String, Quantity> {
            all.iter().map(|(name, text)| ((*name).into(), Quantity((*text).into()))).collect()
        };
        let all = [
            ("cpu", "4"),
            ("memory", "1048576Ki"),
            ("ephemeral-storage", "10240Ki"),
            ("pods", "9"),
        ];
        let capacity = quantities(&all);
        let reserved = |all: &[(&str, &str)]| -> BTreeMap<String, Amount> {
            all.iter().map(|(name, text)| ((*name).into(), text.parse().unwrap())).collect()
        };
        let hard = read_thresholds("memory.available<24Mi,nodefs.available<10%").unwrap();
        let cases = [
            (reserved(&[]), Bounds::new(), all),
            (reserved(&[]), read_thresholds("memory.available<100%").unwrap(), all),
            (
                reserved(&[("cpu", "250m"), ("memory", "100Mi")]),
                hard.clone(),
                [
                    ("cpu", "3750m"),
                    ("memory", "921600Ki"),
                    ("ephemeral-storage", "9216Ki"),
                    ("pods", "9"),
                ],
            ),
            (
                reserved(&[("cpu", "5"), ("memory", "2Gi")]),
                hard,
                [("cpu", "0"), ("memory", "0Ki"), ("ephemeral-storage", "9216Ki"), ("pods", "9")],
            ),
        ];
        for (reserved, hard, expected) in cases {
            assert_eq!(compute_allocatable(&capacity, &reserved, &hard), quantities(&expected));
        }
        let mut paged = capacity.clone();
        paged.extend(quantities(&[("hugepages-2Mi", "512Mi")]));
        let left = compute_allocatable(&paged, &BTreeMap::new(), &Bounds::new());
        assert_eq!(left["memory"].0, "524288Ki");
    }

    #[test]
    fn this_machine_has_resources() {
        let machine = Machine::read(Path::new("/")).unwrap();
        let resources =
            machine.capacity(110, &[("example.com/gpu".to_owned(), "2".to_owned())].into());
        assert_eq!(resources["pods"].0, "110");
        assert_eq!(resources["example.com/gpu"].0, "2");
        assert!(machine.memory_bytes > 0);
    }
}
