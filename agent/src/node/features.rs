//! Computes node labels that describe the hardware and the kernel, for use in node selectors.
//!
//! The labels have the same names as in Node Feature Discovery, so that manifests written for that
//! add-on work. Examples are `feature.node.kubernetes.io/cpu-cpuid.AVX2=true`,
//! `…/pci-0302_10de.present=true` and `…/kernel-version.major=6`. For GPU labels, see
//! [`crate::devices::facts`].
//!
//! The values are read once, when the agent starts. If a value cannot be read, its label is removed
//! from the Node ([`super::register`]).

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

use crate::devices::facts::{Facts, label_value};

const PREFIX: &str = "feature.node.kubernetes.io/";
/// The prefixes of the PCI classes whose devices get a label: display controllers (including GPUs),
/// co-processors and accelerators. A short prefix matches a whole family of classes.
const PCI_CLASSES: [&str; 3] = ["03", "0b40", "12"];
/// The CPU features that get a label, because software is often compiled for them. Each entry has
/// the feature's name in `/proc/cpuinfo` and its name in the label.
const CPU_FLAGS: [(&str, &str); 22] = [
    ("aes", "AESNI"),
    ("amx_bf16", "AMXBF16"),
    ("amx_int8", "AMXINT8"),
    ("amx_tile", "AMXTILE"),
    ("asimd", "ASIMD"),
    ("asimddp", "ASIMDDP"),
    ("avx", "AVX"),
    ("avx2", "AVX2"),
    ("avx512_bf16", "AVX512BF16"),
    ("avx512_vnni", "AVX512VNNI"),
    ("avx512bw", "AVX512BW"),
    ("avx512f", "AVX512F"),
    ("fma", "FMA3"),
    ("gfni", "GFNI"),
    ("hypervisor", "HYPERVISOR"),
    ("sha_ni", "SHA"),
    ("sse4_2", "SSE42"),
    ("sve", "SVE"),
    ("sve2", "SVE2"),
    ("svm", "SVM"),
    ("vaes", "VAES"),
    ("vmx", "VMX"),
];

/// Returns the labels for a machine's hardware and kernel, from the directories `proc` and `sys`
/// below `root`.
pub(super) fn detect_feature_labels(root: &Path) -> BTreeMap<String, String> {
    let read = |path: &str| fs::read_to_string(root.join(path)).unwrap_or_default();
    let mut labels = cpu_labels(&read("proc/cpuinfo"));
    labels.extend(kernel_labels(read("proc/sys/kernel/osrelease").trim()));
    labels.extend(pci_device_labels(&root.join("sys/bus/pci/devices")));
    if count_numbered_entries(&root.join("sys/devices/system/node"), "node") > 1 {
        labels.insert("memory-numa".into(), "true".into());
    }
    let labels = labels.into_iter().map(|(name, value)| (format!("{PREFIX}{name}"), value));
    labels.chain(Facts::read(root).labels()).collect()
}

/// Returns whether `label` has the prefix of a hardware feature label or a GPU label.
pub(super) fn is_feature_label(label: &str) -> bool {
    [PREFIX, "nvidia.com/", "amd.com/"].iter().any(|prefix| label.starts_with(prefix))
}

/// Returns the labels for the CPU's features and model from the text of `/proc/cpuinfo`. Only the
/// first processor is read, because the others are assumed to be equal.
fn cpu_labels(info: &str) -> BTreeMap<String, String> {
    let field = |name: &str| {
        let fields = info.lines().filter_map(|line| line.split_once(':'));
        fields.into_iter().find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim())
    };
    let flags: Vec<&str> =
        field("flags").or_else(|| field("Features")).unwrap_or_default().split(' ').collect();
    let mut labels: BTreeMap<String, String> = CPU_FLAGS
        .iter()
        .filter(|(flag, _)| flags.contains(flag))
        .map(|(_, name)| (format!("cpu-cpuid.{name}"), "true".to_owned()))
        .collect();
    for (name, key) in [("vendor_id", "vendor_id"), ("family", "cpu family"), ("id", "model")] {
        if let Some(value) = field(key).and_then(label_value) {
            labels.insert(format!("cpu-model.{name}"), value);
        }
    }
    let number = |key| field(key).and_then(|text| text.parse::<u32>().ok());
    if let Some(threads) = number("siblings")
        && let Some(cores) = number("cpu cores")
    {
        labels.insert("cpu-hardware_multithreading".into(), (threads > cores).to_string());
    }
    labels
}

fn kernel_labels(release: &str) -> BTreeMap<String, String> {
    let mut labels = BTreeMap::new();
    labels.extend(label_value(release).map(|full| ("kernel-version.full".to_owned(), full)));
    let mut numbers = release.split(['.', '-']);
    for part in ["major", "minor"] {
        if let Some(number) = numbers.next().filter(|text| text.parse::<u32>().is_ok()) {
            labels.insert(format!("kernel-version.{part}"), number.to_owned());
        }
    }
    labels
}

fn pci_device_labels(dir: &Path) -> BTreeMap<String, String> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default().trim().to_owned();
    let devices = fs::read_dir(dir).into_iter().flatten().flatten();
    devices
        .filter_map(|device| {
            let path = device.path();
            pci_label(&read(&path.join("class")), &read(&path.join("vendor")))
        })
        .map(|name| (name, "true".to_owned()))
        .collect()
}

/// Returns the label name for a PCI device. A class looks like `0x030200`, and a vendor like
/// `0x10de`. Returns `None` if devices of this class get no label.
fn pci_label(class: &str, vendor: &str) -> Option<String> {
    let class = class.strip_prefix("0x")?.get(..4)?;
    let vendor = vendor.strip_prefix("0x")?;
    let shown = PCI_CLASSES.iter().any(|family| class.starts_with(family));
    shown.then(|| format!("pci-{class}_{vendor}.present"))
}

fn count_numbered_entries(dir: &Path, prefix: &str) -> usize {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let numbered = |name: &str| {
        let number = name.strip_prefix(prefix);
        number.is_some_and(|number| number.parse::<u32>().is_ok())
    };
    entries.filter(|entry| entry.file_name().to_str().is_some_and(numbered)).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn string_map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn cpu_features_become_labels() {
        let intel = "processor\t: 0\nvendor_id\t: GenuineIntel\ncpu family\t: 6\nmodel\t\t: 143\n\
                     siblings\t: 4\ncpu cores\t: 2\nflags\t\t: fpu avx2 vmx\n\n\
                     processor\t: 1\nflags\t\t: fpu avx2 vmx amx_tile\n";
        let expected = string_map(&[
            ("cpu-cpuid.AVX2", "true"),
            ("cpu-cpuid.VMX", "true"),
            ("cpu-hardware_multithreading", "true"),
            ("cpu-model.family", "6"),
            ("cpu-model.id", "143"),
            ("cpu-model.vendor_id", "GenuineIntel"),
        ]);
        assert_eq!(cpu_labels(intel), expected);
        let arm = "processor\t: 0\nFeatures\t: fp asimd sve\n";
        assert_eq!(
            cpu_labels(arm),
            string_map(&[("cpu-cpuid.ASIMD", "true"), ("cpu-cpuid.SVE", "true")])
        );
        assert_eq!(cpu_labels(""), string_map(&[]));
    }

    #[test]
    fn kernel_versions_become_labels() {
        let expected = string_map(&[
            ("kernel-version.full", "6.1.0-13-amd64"),
            ("kernel-version.major", "6"),
            ("kernel-version.minor", "1"),
        ]);
        assert_eq!(kernel_labels("6.1.0-13-amd64"), expected);
        assert_eq!(
            kernel_labels("6.6.0+"),
            string_map(&[
                ("kernel-version.full", "6.6.0"),
                ("kernel-version.major", "6"),
                ("kernel-version.minor", "6"),
            ]),
            "a value ends with a letter or digit"
        );
        assert_eq!(kernel_labels("custom"), string_map(&[("kernel-version.full", "custom")]));
    }

    #[test]
    fn only_gpus_and_accelerators_get_labels() {
        let cases = [
            ("0x030200", "0x10de", Some("pci-0302_10de.present")),
            ("0x120000", "0x1da3", Some("pci-1200_1da3.present")),
            ("0x020000", "0x8086", None),
            ("", "", None),
        ];
        for (class, vendor, expected) in cases {
            assert_eq!(pci_label(class, vendor).as_deref(), expected, "{class} {vendor}");
        }
    }

    #[test]
    fn values_are_valid_label_values() {
        let cases = [("a b", Some("a_b")), ("(R)", Some("R")), ("++", None), ("", None)];
        for (text, expected) in cases {
            assert_eq!(label_value(text).as_deref(), expected, "{text:?}");
        }
        let here = detect_feature_labels(Path::new("/"));
        assert!(here.keys().any(|name| name.starts_with(PREFIX)), "{here:?}");
        assert!(here.keys().all(|name| is_feature_label(name)), "{here:?}");
    }
}
