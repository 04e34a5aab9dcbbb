//! The kernel settings (sysctls) that the pod network needs.
//!
//! By default, Linux does not forward packets from one interface to another. A node must forward
//! the packets of its pods, so this module turns forwarding on. It also turns IPv6 on or off for
//! the pod network's own interfaces.
//!
//! Forwarding has a side effect in IPv6. A forwarding host ignores router advertisements on
//! interfaces whose setting `accept_ra` is 1. The host would then lose its default route. So these
//! interfaces first get the value 2, which accepts advertisements in any case.

use std::io::ErrorKind;

use skiff_network_host::setting::{Setting, SettingError};
use skiff_util::ip::Family;

/// Returns the kernel setting that lets the node forward packets of this IP family between
/// interfaces.
pub(super) fn forwarding_setting(family: Family) -> Setting {
    let name = family.pick("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding");
    Setting::new(name, "1")
}

/// Returns the kernel settings that turn packet forwarding on. They must be applied in the returned
/// order.
pub(super) fn desired_settings(family: Family) -> Vec<Setting> {
    let mut settings = Vec::new();

    // If the kernel has no IPv6, this directory is missing. The error is ignored here, because
    // applying the forwarding setting then fails with an error that shows the cause.
    if family == Family::V6
        && let Ok(entries) = std::fs::read_dir("/proc/sys/net/ipv6/conf")
    {
        for entry in entries.flatten() {
            let interface = entry.file_name().to_string_lossy().into_owned();
            if would_lose_router_advertisements(&interface) {
                settings.push(ipv6_interface_setting(&interface, "accept_ra", "2"));
            }
        }
    }

    settings.push(forwarding_setting(family));
    settings
}

/// Returns whether turning on IPv6 forwarding would make this interface of the host ignore router
/// advertisements. The interfaces of Skiff and of containers do not count.
fn would_lose_router_advertisements(interface: &str) -> bool {
    let has_value = |key: &str, value: &str| {
        let expected = ipv6_interface_setting(interface, key, value);
        Setting::observe(&expected.name).is_ok_and(|observed| observed == expected)
    };
    let is_virtual = interface.starts_with("skiff") || interface.starts_with("veth");
    !is_virtual && has_value("accept_ra", "1") && has_value("forwarding", "0")
}

/// Restores the original values of kernel settings. The setting that was changed last is restored
/// first.
pub(super) fn restore_settings(original_settings: &[Setting]) -> Result<(), SettingError> {
    for setting in original_settings.iter().rev() {
        apply_setting_if_present(setting)?;
    }
    Ok(())
}

/// Turns IPv6 on for an interface of the pod network. The interface gets no link-local address, and
/// it ignores routes that the other end advertises.
pub(super) fn enable_ipv6(interface: &str) -> Result<(), SettingError> {
    for (key, value) in [("accept_ra", "0"), ("addr_gen_mode", "1"), ("disable_ipv6", "0")] {
        ipv6_interface_setting(interface, key, value).apply()?;
    }
    Ok(())
}

/// Turns IPv6 off for an interface of the pod network. Otherwise the kernel would advertise a
/// link-local address to the pod, and respond to the pod's multicast packets.
pub(super) fn disable_ipv6(interface: &str) -> Result<(), SettingError> {
    apply_setting_if_present(&ipv6_interface_setting(interface, "disable_ipv6", "1"))
}

/// Returns the kernel setting `net.ipv6.conf.INTERFACE.KEY` with this value. The interface name
/// `all` stands for all interfaces.
pub(super) fn ipv6_interface_setting(interface: &str, key: &str, value: &str) -> Setting {
    // Dots separate the parts of a setting's name, so a dot in the interface name becomes a slash.
    let interface = interface.replace('.', "/");
    Setting::new(&format!("net.ipv6.conf.{interface}.{key}"), value)
}

/// Applies a kernel setting, and succeeds also if the setting does not exist. A setting does not
/// exist if its interface was deleted, or if the kernel has no IPv6.
fn apply_setting_if_present(setting: &Setting) -> Result<(), SettingError> {
    match setting.apply() {
        Err(err) if err.source.kind() != ErrorKind::NotFound => Err(err),
        _ => Ok(()),
    }
}
