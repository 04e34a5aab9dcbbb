//! Reads the elements of an nftables set directly from the kernel, through netlink.
//!
//! `nft list set` shows the same elements. But its JSON rounds their remaining time to seconds, and
//! starting the program takes longer than all other work for a trace.

use std::io;
use std::time::Duration;

use nix::libc;
use rtnetlink::packet_core::NlasIterator;
use skiff_util::ip::Family;

use crate::messages::{dump_netfilter_objects, encode_attribute, find_attribute};

const GET_ELEMENTS: u16 =
    (libc::NFNL_SUBSYS_NFTABLES as u16) << 8 | libc::NFT_MSG_GETSETELEM as u16;

// The types of netlink attributes, from the kernel's header `linux/netfilter/nf_tables.h`.
const LIST_TABLE: u16 = 1;
const LIST_SET: u16 = 2;
const LIST_ELEMENTS: u16 = 3;
const ELEMENT_KEY: u16 = 1;
const ELEMENT_EXPIRATION: u16 = 5;
const KEY_VALUE: u16 = 1;

/// An element of a set that has a timeout.
pub(crate) struct SetElement {
    /// The fields of the element's key. Each field is padded to a multiple of four bytes.
    pub(crate) key: Vec<u8>,
    pub(crate) expires_in: Duration,
}

/// Returns the elements of a set that has a timeout. If the table or the set does not exist, the
/// list is empty. This function blocks.
pub(crate) fn read(family: Family, table: &str, set: &str) -> io::Result<Vec<SetElement>> {
    // The kernel expects a zero byte at the end of each name.
    let table_attribute = encode_attribute(LIST_TABLE, format!("{table}\0").as_bytes());
    let set_attribute = encode_attribute(LIST_SET, format!("{set}\0").as_bytes());
    let request = [table_attribute, set_attribute].concat();

    let mut elements = Vec::new();
    let result = dump_netfilter_objects(family, GET_ELEMENTS, &request, &mut |attributes| {
        let list = find_attribute(attributes, LIST_ELEMENTS).unwrap_or_default();
        let items = NlasIterator::new(&list[..]).into_iter().flatten();
        elements.extend(items.filter_map(|item| parse_element(item.value())));
    });
    match result {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(elements),
    }
}

fn parse_element(attributes: &[u8]) -> Option<SetElement> {
    let key = find_attribute(&find_attribute(attributes, ELEMENT_KEY)?, KEY_VALUE)?;
    let expiration = find_attribute(attributes, ELEMENT_EXPIRATION)?;
    let millis = u64::from_be_bytes(expiration.try_into().ok()?);
    Some(SetElement { key, expires_in: Duration::from_millis(millis) })
}
