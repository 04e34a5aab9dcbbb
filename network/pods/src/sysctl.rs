//! Kernel settings of the pod network: forwarding, and IPv6 on our own interfaces.
//!
//! A host that forwards IPv6 ignores router advertisements where `accept_ra` is 1, and
//! so would lose its default route. Those interfaces get the value 2 first.

use std::io::ErrorKind;

use skiff_hostnet::setting::{Setting, SettingError};
use skiff_ip::Family;

/// The setting that allows forwarding, which pods need.
pub(super) fn forwarding(family: Family) -> Setting {
    Setting::new(family.pick("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding"), "1")
}

/// The settings that turn forwarding on, in order.
pub(super) fn desired(family: Family) -> Vec<Setting> {
    let mut settings = Vec::new();
    if family == Family::V6 {
        // Without IPv6 the last setting fails and names the cause.
        for entry in std::fs::read_dir("/proc/sys/net/ipv6/conf").into_iter().flatten().flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let holds = |key, value| {
                let setting = of_interface(&name, key, value);
                Setting::observe(&setting.name).is_ok_and(|observed| observed == setting)
            };
            let is_virtual = name.starts_with("skiff") || name.starts_with("veth");
            if !is_virtual && holds("accept_ra", "1") && holds("forwarding", "0") {
                settings.push(of_interface(&name, "accept_ra", "2"));
            }
        }
    }
    settings.push(forwarding(family));
    settings
}

/// Restores earlier values, in reverse order.
pub(super) fn restore(saved: &[Setting]) -> Result<(), SettingError> {
    saved.iter().rev().try_for_each(apply_if_present)
}

/// Turns IPv6 on for one of our interfaces. It gets no link-local address, and takes no
/// routes from the other end.
pub(super) fn enable_ipv6(interface: &str) -> Result<(), SettingError> {
    let settings = [("accept_ra", "0"), ("addr_gen_mode", "1"), ("disable_ipv6", "0")];
    settings
        .iter()
        .try_for_each(|(key, value)| of_interface(interface, key, value).apply().map(drop))
}

/// Turns IPv6 off for one of our interfaces. Otherwise the kernel would advertise a
/// link-local address to the pod and answer its multicast.
pub(super) fn disable_ipv6(interface: &str) -> Result<(), SettingError> {
    apply_if_present(&of_interface(interface, "disable_ipv6", "1"))
}

/// An IPv6 setting of an interface, or of `all`.
pub(super) fn of_interface(interface: &str, key: &str, value: &str) -> Setting {
    Setting::new(&format!("net.ipv6.conf.{}.{key}", interface.replace('.', "/")), value)
}

/// A setting is missing if its interface is gone, or the kernel has no IPv6.
fn apply_if_present(setting: &Setting) -> Result<(), SettingError> {
    match setting.apply() {
        Err(err) if err.source.kind() != ErrorKind::NotFound => Err(err),
        _ => Ok(()),
    }
}
