//! Tells one run of the machine from the next.

/// The id that the kernel chose at its start; empty if it is unknown.
pub(crate) fn boot_id() -> String {
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
    id.unwrap_or_default().trim().to_owned()
}
