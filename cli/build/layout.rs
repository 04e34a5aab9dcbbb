//! The linker script: the order of the code, and the sections that are left out.
//!
//! The linker puts similar functions side by side, which takes 7% off the `.tar.gz`: gzip finds
//! a repetition only within 32 KiB. Across the whole program, that would mix the code of all
//! roles, and each process would keep 4 to 7 MB more resident. So it sorts within groups.

/// The functions that a gateway runs for each request, by their mangled names. Side by side
/// they fill half as many pages, which saves 3 to 8% of its CPU time. An outdated name
/// matches nothing.
const HOT: &str = include_str!("hot-functions.txt");

/// Generic functions with many copies, by parts of their mangled names. Each line is a group.
const GENERIC: &[&str] = &[
    "slice4sort",
    "collections5btree collections..btree",
    "hashbrown",
    "fmt..Debug",
    "tokio7runtime4task",
    "clap_builder",
    "serde_yaml_ng unsafe_libyaml",
];

/// Crates that run in the same processes. All others form one more group.
const CRATES: &[&str] = &[MASTER, NODE, GATEWAY];
/// Includes features that most processes never use.
const MASTER: &str = "skiff_apiserver skiff_api skiff_codec skiff_controllers skiff_store \
    skiff_scheduler skiff_observe skiff_cel skiff_lab sled protobuf raft raft_engine raft_proto \
    prometheus axum clap_complete clap_mangen aho_corasick regex* tar tungstenite zlib_rs url \
    idna zbus zvariant prost_reflect prost_types jsonpath_rust pest annotate_snippets";
const NODE: &str = "skiff_agent skiff_cli skiff_proxy skiff_policy skiff_balancer skiff_hostnet \
    netlink_packet_route rtnetlink hickory_* bollard*";
const GATEWAY: &str = "skiff_gateway skiff_gateway_control";

/// Returns a script that adds to the linker's own layout.
pub(crate) fn script() -> String {
    let names = HOT.lines().filter(|line| !line.starts_with('#'));
    let hot: String = names.map(|name| format!(" .text.{name} .text.unlikely.{name}")).collect();
    // The master and the node have their own copies of generic functions.
    let mut text = format!("*(EXCLUDE_FILE({}){hot})\n", files(&[MASTER, NODE]));
    for group in GENERIC {
        let sections: String = group.split(' ').map(|name| format!(" .text.*{name}*")).collect();
        text += &format!("*({sections})\n");
    }
    // A linker pattern can exclude several files but select only one. So each pattern takes
    // the remaining code except that of the later groups.
    for next in 0..CRATES.len() {
        text += &format!("*(EXCLUDE_FILE({}) .text .text.*)\n", files(&CRATES[next..]));
    }
    format!(
        "SECTIONS {{
            .text : {{ {text} *(.text .text.*) }}
            /DISCARD/ : {{ *(.eh_frame) *(.eh_frame_hdr) *(.gcc_except_table*) }}
        }} INSERT BEFORE .init;"
    )
}

/// Returns patterns for the libraries of these groups.
fn files(groups: &[&str]) -> String {
    let names = groups.iter().flat_map(|group| group.split(' '));
    names.map(|name| format!(" *lib{name}-*")).collect()
}
