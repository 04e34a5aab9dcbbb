//! Keeps Skiff's transactions working on a machine where `nft` crashes on another program's set.
//!
//! nft 1.1.2 and newer store data with a set that an older `nft` crashes on. One container with
//! host networking can create such a set. Before a transaction, `nft` reads the sets of all tables,
//! so it then crashes in every transaction.
//!
//! But if the last command of a transaction lists one table, `nft` reads only that table. Skiff
//! appends such a command. This does not work for a table that the transaction deletes, so Skiff
//! deletes a table by sending the request to the kernel itself.

use std::collections::BTreeMap;
use std::io;

use nix::libc;
use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::{NftProcessRecord, Syntax, Transaction};
use crate::messages::{
    encode_attribute, encode_message, open_netfilter_socket, parse_ack_error, parse_messages,
};

const DELETE_TABLE: u16 = (libc::NFNL_SUBSYS_NFTABLES as u16) << 8 | libc::NFT_MSG_DELTABLE as u16;
/// The type of the netlink attribute with a table's name, from `linux/netfilter/nf_tables.h`.
const TABLE_NAME: u16 = 1;

/// The nftables families of Skiff's tables, each with its number in the kernel.
const FAMILIES: [(&str, i32); 3] =
    [("ip", libc::NFPROTO_IPV4), ("ip6", libc::NFPROTO_IPV6), ("inet", libc::NFPROTO_INET)];

/// The table that a transaction changes.
#[derive(Debug, PartialEq, Eq)]
struct ChangedTable {
    family: String,
    name: String,
    /// Whether the last command deletes the table, which makes all earlier commands irrelevant.
    is_deleted: bool,
}

/// The input of a transaction in the JSON syntax.
#[derive(Deserialize, Serialize)]
struct JsonInput {
    nftables: Vec<Json>,
}

/// The fields of a command that say which object it changes.
#[derive(Deserialize)]
struct Target {
    family: String,
    name: Option<String>,
    /// The table that contains the object. It is `None` if the object is a table.
    table: Option<String>,
}

/// Runs a transaction that changes one table, without letting `nft` read the other tables. Returns
/// whether this has succeeded. If not, nothing has changed.
pub(super) async fn run_without_reading_other_tables(transaction: Transaction<'_>) -> bool {
    let Some((table, input)) = append_listing(transaction) else { return false };
    if table.is_deleted && !transaction.is_dry_run {
        return delete_table(&table).await.is_ok();
    }
    Transaction { input: &input, ..transaction }.run_nft().await.is_ok()
}

/// Returns the table that the transaction changes, and the transaction's input with a last command
/// that lists this table.
fn append_listing(transaction: Transaction<'_>) -> Option<(ChangedTable, String)> {
    match transaction.syntax {
        Syntax::Json => {
            let mut input: JsonInput = serde_json::from_str(transaction.input).ok()?;
            let commands = &mut input.nftables;
            let table = table_of_command(commands.last()?)?;
            commands.push(json!({"list": {"table": {"family": table.family, "name": table.name}}}));
            Some((table, serde_json::to_string(&input).ok()?))
        }
        Syntax::Text => {
            let table = table_of_script(transaction.input)?;
            let input =
                format!("{}\nlist table {} {}\n", transaction.input, table.family, table.name);
            Some((table, input))
        }
    }
}

/// Finds the table in a command of the form `{VERB: {KIND: FIELDS}}`.
fn table_of_command(command: &Json) -> Option<ChangedTable> {
    let mut verbs = BTreeMap::<String, BTreeMap<String, Target>>::deserialize(command).ok()?;
    let (verb, mut kinds) = verbs.pop_first()?;
    let (kind, target) = kinds.pop_first()?;
    Some(ChangedTable {
        family: target.family,
        name: if kind == "table" { target.name? } else { target.table? },
        is_deleted: verb == "delete" && kind == "table",
    })
}

/// Finds the first table that a script names. A table's name follows its family.
fn table_of_script(script: &str) -> Option<ChangedTable> {
    let is_family = |word: &&str| FAMILIES.iter().any(|(family, _)| family == word);
    let mut words = script.split_whitespace();
    let family = words.find(is_family)?;
    let name = words.next()?;
    let is_deleted = script.trim_end().ends_with(&format!("delete table {family} {name}"));
    Some(ChangedTable { family: family.to_owned(), name: name.to_owned(), is_deleted })
}

/// Deletes a table through netlink. Succeeds if the table does not exist.
async fn delete_table(table: &ChangedTable) -> io::Result<()> {
    let known_family = FAMILIES.iter().find(|(name, _)| *name == table.family);
    let (_, family) = known_family.ok_or(io::ErrorKind::Unsupported)?;

    // The kernel accepts changes only inside a batch, whose two ends name the subsystem.
    let flags = libc::NLM_F_REQUEST as u16;
    let batch_header = [0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8];
    let name = encode_attribute(TABLE_NAME, format!("{}\0", table.name).as_bytes());
    let request = [&[*family as u8, 0, 0, 0], &name[..]].concat();
    let batch = [
        encode_message(libc::NFNL_MSG_BATCH_BEGIN as u16, flags, 0, &batch_header),
        encode_message(DELETE_TABLE, flags | libc::NLM_F_ACK as u16, 0, &request),
        encode_message(libc::NFNL_MSG_BATCH_END as u16, flags, 0, &batch_header),
    ];

    // Open the socket here, because the blocking thread may be in another network namespace.
    let socket = open_netfilter_socket()?;
    let _record = NftProcessRecord::register(socket.local_addr()?.port_number());
    let exchange = move || {
        socket.send(&batch.concat(), 0)?;
        socket.recv_from_full()
    };
    let (response, _) = tokio::task::spawn_blocking(exchange).await??;

    let acknowledgement = parse_messages(&response).next().ok_or(io::ErrorKind::InvalidData)?;
    let error = parse_ack_error(acknowledgement.payload);
    match error.raw_os_error() {
        Some(0 | libc::ENOENT) => Ok(()),
        _ => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::nft::Table;

    #[test]
    fn the_changed_table_is_found_in_both_syntaxes() {
        let table = Table { family: "inet", name: "t" };
        for (command, script, is_deleted) in [
            (table.itself("delete"), "add table inet t\ndelete table inet t\n", true),
            (table.itself("add"), "delete table inet t\ntable inet t { }\n", false),
            (table.named("delete", "set", "s"), "add rule inet t c ip saddr @s drop", false),
        ] {
            let expected = ChangedTable { family: "inet".into(), name: "t".into(), is_deleted };
            assert_eq!(table_of_command(&command).as_ref(), Some(&expected), "{command}");
            assert_eq!(table_of_script(script), Some(expected), "{script}");
        }
    }
}
