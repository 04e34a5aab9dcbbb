//! Detects the machine's GPUs from `/proc` and `/sys`.
//!
//! NVIDIA's driver describes each GPU in `/proc/driver/nvidia/gpus/ADDRESS/information`. AMD's
//! driver adds files to the PCI device in `/sys`. A GPU without a driver is not counted, because a
//! container cannot use it. The node still gets a PCI label for such a GPU.
//!
//! The node labels have the same names as those of NVIDIA's GPU Feature Discovery and of AMD's node
//! labeller.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

/// The PCI vendor ID and the name of the kernel driver of AMD GPUs.
const AMD: (&str, &str) = ("0x1002", "amdgpu");
/// The driver shows this character instead of the UUID's digits if an NVIDIA GPU has never been
/// used.
const UUID_PLACEHOLDER: char = '?';

/// The GPUs of one machine.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Facts {
    /// NVIDIA GPUs, ordered by PCI address.
    pub nvidia: Vec<Gpu>,
    /// Version of the NVIDIA driver.
    pub nvidia_driver: Option<String>,
    /// AMD GPUs, ordered by PCI address.
    pub amd: Vec<Gpu>,
}

/// The facts that the driver reports about one GPU.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Gpu {
    /// The model's name.
    pub model: Option<String>,
    /// A unique ID that remains the same if the GPU moves to another PCI slot.
    pub uuid: Option<String>,
    /// The GPU's memory in bytes. It is always `None` for NVIDIA GPUs.
    pub memory_bytes: Option<u64>,
}

impl Facts {
    /// Detects the GPUs from the directories `proc` and `sys` below `root`.
    pub(crate) fn read(root: &Path) -> Self {
        let version = fs::read_to_string(root.join("proc/driver/nvidia/version"));
        Self {
            nvidia: subdirectories(&root.join("proc/driver/nvidia/gpus"))
                .filter_map(|dir| {
                    parse_nvidia_gpu(&fs::read_to_string(dir.join("information")).ok()?)
                })
                .collect(),
            nvidia_driver: version.ok().as_deref().and_then(driver_version),
            amd: subdirectories(&root.join("sys/bus/pci/devices"))
                .filter_map(|dir| read_amd_gpu(&dir))
                .collect(),
        }
    }

    /// Returns the node labels that describe the GPUs.
    pub(crate) fn labels(&self) -> BTreeMap<String, String> {
        let mut labels = BTreeMap::new();
        let mut put = |name: &str, value: Option<String>| {
            labels.extend(value.map(|value| (name.to_owned(), value)));
        };
        if let Some(first) = self.nvidia.first() {
            put("nvidia.com/gpu.present", Some("true".to_owned()));
            put("nvidia.com/gpu.count", Some(self.nvidia.len().to_string()));
            put("nvidia.com/gpu.product", first.model.as_deref().and_then(gpu_model_label_value));
            let version = self.nvidia_driver.as_deref().unwrap_or_default();
            put("nvidia.com/cuda.driver-version.full", self.nvidia_driver.clone());
            let mut numbers = version.split('.').filter(|text| !text.is_empty());
            for part in ["major", "minor", "revision"] {
                let name = format!("nvidia.com/cuda.driver-version.{part}");
                put(&name, numbers.next().map(str::to_owned));
            }
        }
        if let Some(first) = self.amd.first() {
            put("amd.com/gpu.count", Some(self.amd.len().to_string()));
            put("amd.com/gpu.product-name", first.model.as_deref().and_then(gpu_model_label_value));
            let gib = first.memory_bytes.map(|bytes| (bytes + (1 << 29)) >> 30);
            put("amd.com/gpu.vram", gib.map(|gib| format!("{gib}G")));
        }
        labels
    }
}

/// The subdirectories of `dir`, sorted by name.
fn subdirectories(dir: &Path) -> impl Iterator<Item = std::path::PathBuf> {
    let mut found: Vec<_> =
        fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    found.sort();
    found.into_iter()
}

/// Parses the `information` file of an NVIDIA GPU. Returns `None` if the driver has excluded the
/// GPU from use.
fn parse_nvidia_gpu(information: &str) -> Option<Gpu> {
    let field = |name: &str| {
        let fields = information.lines().filter_map(|line| line.split_once(':'));
        let mut values =
            fields.filter(|(key, _)| key.trim() == name).map(|(_, value)| value.trim());
        values.next().filter(|value| !value.is_empty())
    };
    if field("GPU Excluded").is_some_and(|excluded| excluded.eq_ignore_ascii_case("yes")) {
        return None;
    }
    Some(Gpu {
        model: field("Model").map(str::to_owned),
        uuid: field("GPU UUID").filter(|uuid| !uuid.contains(UUID_PLACEHOLDER)).map(str::to_owned),
        memory_bytes: None,
    })
}

/// Reads the PCI device in `dir`. Returns `None` unless the device is a GPU or an accelerator that
/// uses AMD's driver.
fn read_amd_gpu(dir: &Path) -> Option<Gpu> {
    let read = |name: &str| {
        let text = fs::read_to_string(dir.join(name)).ok()?;
        Some(text.trim().to_owned()).filter(|text| !text.is_empty())
    };
    let (vendor, driver) = AMD;
    let bound = fs::read_link(dir.join("driver")).ok()?;
    if read("vendor")? != vendor || bound.file_name()?.to_str()? != driver {
        return None;
    }
    Some(Gpu {
        model: read("product_name"),
        uuid: read("unique_id"),
        memory_bytes: read("mem_info_vram_total").and_then(|text| text.parse().ok()),
    })
}

/// Extracts the driver's version from a line such as `NVRM version: NVIDIA UNIX x86_64 Kernel
/// Module  535.104.05  …`. The version is the first word that consists of numbers separated by
/// dots.
fn driver_version(text: &str) -> Option<String> {
    let first = text.lines().next()?;
    let is_version =
        |word: &&str| word.contains('.') && word.split('.').all(|part| part.parse::<u32>().is_ok());
    first.split_whitespace().find(is_version).map(str::to_owned)
}

/// Converts a GPU's model name to a label value, in which dashes replace the spaces.
fn gpu_model_label_value(model: &str) -> Option<String> {
    let words: Vec<_> = model.split_whitespace().collect();
    label_value(&words.join("-"))
}

/// Maximum length of a label value in Kubernetes.
const MAX_LABEL_VALUE_LENGTH: usize = 63;

/// Converts `text` to a valid label value. Returns `None` if the value would be empty.
pub(crate) fn label_value(text: &str) -> Option<String> {
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    let text: String = text
        .chars()
        .map(|c| if allowed(c) { c } else { '_' })
        .take(MAX_LABEL_VALUE_LENGTH)
        .collect();
    let text = text.trim_matches(|c: char| !c.is_ascii_alphanumeric());
    (!text.is_empty()).then(|| text.to_owned())
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Writes fake driver files below `root`, for a machine that has NVIDIA GPUs with these UUIDs.
    pub(crate) fn write_fake_nvidia_files(root: &Path, uuids: &[&str]) {
        let driver = root.join("proc/driver/nvidia");
        for (slot, uuid) in uuids.iter().enumerate() {
            let dir = driver.join(format!("gpus/0000:0{slot}:00.0"));
            fs::create_dir_all(&dir).unwrap();
            let text = format!(
                "Model: \t\t NVIDIA A100-SXM4-40GB\nIRQ:   \t\t 148\nGPU UUID: \t {uuid}\n\
                 Bus Location: \t 0000:0{slot}:00.0\nDevice Minor: \t {slot}\nGPU Excluded:\t No\n"
            );
            fs::write(dir.join("information"), text).unwrap();
        }
        let version = "NVRM version: NVIDIA UNIX x86_64 Kernel Module  535.104.05  Sat Aug 19 01:15:15 UTC 2023\n\
                       GCC version:  gcc version 12.2.0\n";
        fs::write(driver.join("version"), version).unwrap();
    }

    #[test]
    fn a_machine_without_gpus_has_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Facts::read(dir.path()), Facts::default());
        assert!(Facts::default().labels().is_empty());
    }

    #[test]
    fn nvidia_gpus_are_read_from_proc() {
        let dir = tempfile::tempdir().unwrap();
        write_fake_nvidia_files(dir.path(), &["GPU-1", "GPU-????????-????"]);
        let excluded = dir.path().join("proc/driver/nvidia/gpus/0000:0f:00.0");
        fs::create_dir_all(&excluded).unwrap();
        fs::write(excluded.join("information"), "Model: X\nGPU Excluded: Yes\n").unwrap();
        let facts = Facts::read(dir.path());
        let uuids: Vec<_> = facts.nvidia.iter().map(|gpu| gpu.uuid.as_deref()).collect();
        assert_eq!(uuids, [Some("GPU-1"), None]);
        let labels: Vec<_> = facts.labels().into_iter().collect();
        let expected = [
            ("nvidia.com/cuda.driver-version.full", "535.104.05"),
            ("nvidia.com/cuda.driver-version.major", "535"),
            ("nvidia.com/cuda.driver-version.minor", "104"),
            ("nvidia.com/cuda.driver-version.revision", "05"),
            ("nvidia.com/gpu.count", "2"),
            ("nvidia.com/gpu.present", "true"),
            ("nvidia.com/gpu.product", "NVIDIA-A100-SXM4-40GB"),
        ];
        assert_eq!(labels, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }

    #[test]
    fn amd_gpus_are_read_from_sys() {
        let dir = tempfile::tempdir().unwrap();
        let devices = dir.path().join("sys/bus/pci/devices");
        let device = |slot: &str, vendor: &str, driver: &str| {
            let device = devices.join(slot);
            fs::create_dir_all(&device).unwrap();
            fs::write(device.join("vendor"), format!("{vendor}\n")).unwrap();
            std::os::unix::fs::symlink(format!("../../drivers/{driver}"), device.join("driver"))
                .unwrap();
            device
        };
        let card = device("0000:03:00.0", "0x1002", "amdgpu");
        fs::write(card.join("product_name"), "AMD Instinct MI210\n").unwrap();
        fs::write(card.join("mem_info_vram_total"), "68702699520\n").unwrap();
        device("0000:03:00.1", "0x1002", "snd_hda_intel");
        device("0000:04:00.0", "0x8086", "amdgpu");
        let facts = Facts::read(dir.path());
        assert_eq!(facts.amd.len(), 1);
        let labels: Vec<_> = facts.labels().into_iter().collect();
        let expected = [
            ("amd.com/gpu.count", "1"),
            ("amd.com/gpu.product-name", "AMD-Instinct-MI210"),
            ("amd.com/gpu.vram", "64G"),
        ];
        assert_eq!(labels, expected.map(|(key, value)| (key.to_owned(), value.to_owned())));
    }
}
