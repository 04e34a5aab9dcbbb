//! Reads the configuration files that the host uses to load its firewall rules at boot.

use std::fs;
use std::path::PathBuf;

use skiff_network_host::nft::Table;

use super::MARKED_PACKETS_CHAIN;

/// A part of the first line of the service proxy's nftables table, as `nft` prints it. If a
/// firewall configuration file contains this text, the file was saved with `nft list ruleset` while
/// Skiff was running.
const PROXY_TABLE_HEADER: &str = " skiff-proxy {";

const FIREWALL_FILES: [&str; 6] = [
    "/etc/nftables.conf",
    "/etc/sysconfig/nftables.conf",
    "/etc/iptables/rules.v4",
    "/etc/iptables/rules.v6",
    "/etc/sysconfig/iptables",
    "/etc/sysconfig/ip6tables",
];
const FIREWALL_DIRECTORIES: [&str; 2] = ["/etc/nftables", "/etc/nftables.d"];

/// Returns the firewall configuration files that contain a saved copy of Skiff's rules. These files
/// would load the rules again at the next boot.
pub fn saved_copies() -> Vec<PathBuf> {
    let copies = read_firewall_files().filter(|(_, text)| {
        text.contains(PROXY_TABLE_HEADER) || text.contains(MARKED_PACKETS_CHAIN)
    });
    copies.map(|(path, _)| path).collect()
}

/// Returns whether the administrator defines `table` in a firewall configuration file. The file
/// counts only if it has rules to drop or reject packets.
pub(super) fn is_defined_by_administrator(table: Table<'_>) -> bool {
    read_firewall_files().any(|(_, text)| file_defines_table(&text, table))
}

fn read_firewall_files() -> impl Iterator<Item = (PathBuf, String)> {
    let included = FIREWALL_DIRECTORIES.into_iter().flat_map(fs::read_dir).flatten().flatten();
    let paths = included.map(|entry| entry.path()).chain(FIREWALL_FILES.map(PathBuf::from));
    paths.filter_map(|path| fs::read_to_string(&path).ok().map(|text| (path, text)))
}

fn file_defines_table(file: &str, table: Table<'_>) -> bool {
    // If the file was saved with `nft list ruleset`, it may also contain tables that a VPN client
    // created, not the administrator. Skiff never adds its rules to a VPN client's table. So in
    // such a file, search only the tables that contain Skiff's rules.
    let is_saved = file.contains(PROXY_TABLE_HEADER);
    let parts = file.split("\n}").filter(|part| !is_saved || part.contains("\"skiff*\""));
    let declares_table = |line: &str| {
        let words = line.split([' ', '\t', '{', ';']).filter(|word| !word.is_empty());
        match Vec::from_iter(words.skip_while(|word| *word != "table"))[..] {
            [_, family @ ("inet" | "ip" | "ip6"), name, ..] => {
                (family, name) == (table.family, table.name)
            }
            [_, name, ..] => ("ip", name) == (table.family, table.name),
            _ => false,
        }
    };
    (file.contains("drop") || file.contains("reject"))
        && parts.flat_map(str::lines).any(declares_table)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saving_the_ruleset_does_not_open_a_clients_table() {
        let written = "table inet acme {\n drop\n}\ntable mine{\n iifname \"skiff*\"\n}\n";
        let saved = format!("{written}table ip skiff-proxy {{\n}}\n");
        let has = |file, family, name| file_defines_table(file, Table { family, name });
        assert!(has(written, "inet", "acme") && !has(written, "ip", "acme"));
        assert!(has(&saved, "ip", "mine") && !has(&saved, "inet", "acme"));
    }
}
