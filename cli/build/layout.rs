//! The linker script: the order of the code, and the sections that are left out.
//!
//! The linker puts similar functions side by side, which takes 7% off the `.tar.gz`: gzip finds
//! a repetition only within 32 KiB. Across the whole program, that would mix the code of all
//! roles, and each process would keep 4 to 7 MB more resident. So it sorts within groups.

/// Parts of the mangled names of generic functions with many copies, most of them rarely run.
const GENERIC: &[&str] = &[
    "slice4sort",
    "collections5btree",
    "collections..btree",
    "hashbrown",
    "fmt..Debug",
    "tokio7runtime4task",
];

/// Crates that run in the same processes. All others form one more group.
const GROUPS: &[&str] = &[
    // A master.
    "skiff_apiserver skiff_api skiff_codec skiff_controllers skiff_store skiff_scheduler \
     skiff_observe skiff_cel skiff_lab sled protobuf raft raft_engine raft_proto",
    // A node.
    "skiff_agent skiff_cli skiff_proxy skiff_policy skiff_balancer skiff_hostnet \
     netlink_packet_route rtnetlink hickory_* bollard*",
    // A gateway.
    "skiff_gateway skiff_gateway_control",
    // Optional features.
    "zbus zvariant prost_reflect prost_types jsonpath_rust pest annotate_snippets",
];

/// Returns a script that adds to the linker's own layout.
pub(crate) fn script() -> String {
    let generic: String = GENERIC.iter().map(|name| format!(" .text.*{name}*")).collect();
    // A line cannot name several files, only exclude them. Each takes what the lines before
    // it left, without the groups after it.
    let groups = (0..GROUPS.len()).map(|next| {
        let later = GROUPS[next..].iter().flat_map(|group| group.split_whitespace());
        let files: String = later.map(|name| format!(" *lib{name}-*")).collect();
        format!("*(EXCLUDE_FILE({files}) .text .text.*)\n")
    });
    let groups: String = groups.collect();
    format!(
        "SECTIONS {{
            .text : {{ *({generic})\n{groups} *(.text .text.*) }}
            /DISCARD/ : {{ *(.eh_frame) *(.eh_frame_hdr) *(.gcc_except_table*) }}
        }} INSERT BEFORE .init;"
    )
}
