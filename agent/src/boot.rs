//! Reads the kernel's boot ID, with which the agent detects that the machine has rebooted.

/// Returns the random ID that the kernel chose at boot, or an empty string if the ID cannot be
/// read.
pub(crate) fn boot_id() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}
