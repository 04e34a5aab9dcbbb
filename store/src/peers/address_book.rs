//! Keeps the addresses of a member's peers, and checks the greeting that opens a peer's stream.
//!
//! An address has two sources. The group records an address for each member, and each peer
//! announces its own address in its greeting. The announced address takes precedence. So an address
//! can change even while there is no leader, and a new member can respond before it knows the other
//! members.

use std::collections::HashMap;

use super::stream::{PeerError, PeerHandshake};
use crate::members::{Contact, Members};
#[cfg(test)]
use crate::sim::planted::{PlantedBug, is_bug_injected};

/// The addresses at which one member can reach the other members.
#[derive(Default)]
pub(crate) struct AddressBook {
    member: u64,
    group: u64,
    /// The address that the group has recorded for each member, by member id.
    recorded: HashMap<u64, String>,
    /// The address that each peer has reported for itself when it connected, by the peer's id.
    announced: HashMap<u64, String>,
}

impl AddressBook {
    /// Creates an address book. `moved` has the ids and new addresses of peers whose addresses have
    /// changed.
    pub(crate) fn new(moved: impl IntoIterator<Item = (u64, String)>) -> Self {
        Self { announced: moved.into_iter().collect(), ..Self::default() }
    }

    /// Sets this member's own id, which it sends to its peers and expects in their connections.
    pub(crate) fn set_member_id(&mut self, member: u64) {
        self.member = member;
    }

    pub(crate) fn address(&self, peer: u64) -> Option<&str> {
        self.announced.get(&peer).or_else(|| self.recorded.get(&peer)).map(String::as_str)
    }

    pub(crate) fn build_peer_handshake(&self, to: u64, contact: Contact) -> PeerHandshake {
        PeerHandshake { group: self.group, from: self.member, to, contact }
    }

    /// Checks a peer's greeting, and records the address that the peer announces. If the peer is
    /// refused, the error explains why.
    pub(crate) fn accept_peer_handshake(
        &mut self,
        greeting: &PeerHandshake,
    ) -> Result<(), PeerError> {
        let PeerHandshake { group, from, to, contact } = greeting;
        if *to != self.member || from == to {
            return Err(PeerError::Greeting(format!(
                "member {from} wants to connect to member {to}, but this is member {}",
                self.member
            )));
        }
        // Each Raft group has a random id, which keeps different clusters apart. A new member does
        // not know that id yet, so it takes the id from the first peer that connects.
        if self.recorded.is_empty() && self.group == 0 {
            self.group = *group;
        }
        let is_other_group = *group != self.group;
        #[cfg(test)]
        let is_other_group = is_other_group && !is_bug_injected(PlantedBug::AcceptOtherGroups);
        if is_other_group {
            return Err(PeerError::Greeting(format!("member {from} belongs to another group")));
        }
        #[cfg(test)]
        if is_bug_injected(PlantedBug::IgnoreAnnouncedAddresses) {
            return Ok(());
        }
        if !contact.address.is_empty() {
            self.announced.insert(*from, contact.address.clone());
        }
        Ok(())
    }

    /// Updates the peers' addresses from the Raft group's list of members, and forgets the
    /// addresses of removed members.
    pub(crate) fn update_members(&mut self, members: &Members) {
        if members.ids().is_empty() {
            // This member is still joining and has no list of members. Keep the addresses of the
            // peers that have connected to it.
            return;
        }
        self.group = members.group;
        self.recorded =
            members.contacts.iter().map(|(id, contact)| (*id, contact.address.clone())).collect();
        self.announced.retain(|id, _| members.contains(*id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contact(address: &str) -> Contact {
        Contact { address: address.into(), ..Contact::default() }
    }

    fn book_of_member_1() -> AddressBook {
        let mut book = AddressBook::default();
        book.set_member_id(1);
        let contacts = [(1, contact("a:1")), (2, contact("b:1"))].into();
        book.update_members(&Members {
            voters: vec![1, 2],
            group: 7,
            contacts,
            ..Members::default()
        });
        book
    }

    #[test]
    fn greetings_are_checked() {
        let greeting = |group, from, to| PeerHandshake { group, from, to, contact: contact("c:1") };
        let cases = [
            ("a member", greeting(7, 2, 1), Ok(())),
            (
                "another receiver",
                greeting(7, 2, 3),
                Err("member 2 wants to connect to member 3, but this is member 1"),
            ),
            (
                "itself",
                greeting(7, 1, 1),
                Err("member 1 wants to connect to member 1, but this is member 1"),
            ),
            ("another group", greeting(8, 2, 1), Err("member 2 belongs to another group")),
        ];
        for (name, greeting, expected) in cases {
            let result = book_of_member_1()
                .accept_peer_handshake(&greeting)
                .map_err(|error| error.to_string());
            assert_eq!(result, expected.map_err(String::from), "{name}");
        }
    }

    #[test]
    fn announced_addresses_take_precedence() {
        let mut book = book_of_member_1();
        assert_eq!(book.address(2), Some("b:1"));
        let greeting = PeerHandshake { group: 7, from: 2, to: 1, contact: contact("c:1") };
        assert_eq!(
            book.accept_peer_handshake(&greeting).map_err(|error| error.to_string()),
            Ok(())
        );
        assert_eq!(book.address(2), Some("c:1"));
        book.update_members(&Members { group: 7, ..Members::with_single_voter(1) });
        assert_eq!(book.address(2), None, "a removed member is forgotten");
    }

    #[test]
    fn new_members_accept_the_first_group() {
        let mut book = AddressBook::default();
        book.set_member_id(4);
        let greeting = |group| PeerHandshake { group, from: 2, to: 4, contact: contact("b:1") };
        assert_eq!(
            book.accept_peer_handshake(&greeting(7)).map_err(|error| error.to_string()),
            Ok(())
        );
        assert!(book.accept_peer_handshake(&greeting(8)).is_err());
    }
}
