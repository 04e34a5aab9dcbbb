//! Addresses of a member's peers, and the check of their greetings.
//!
//! The group knows an address for each member, and a peer names its own in its
//! greeting, which takes precedence. So an address may change while there is no
//! leader, and a new member can answer before it knows the other members.

use std::collections::HashMap;

use super::stream::{Greeting, PeerError};
use crate::members::{Contact, Members};
#[cfg(test)]
use crate::sim::planted::{PlantedBug, is_planted};

/// Addresses that one member knows.
#[derive(Default)]
pub(crate) struct AddressBook {
    member: u64,
    group: u64,
    /// Addresses by id, as recorded by the group.
    recorded: HashMap<u64, String>,
    /// Addresses by id, as announced by the members themselves.
    announced: HashMap<u64, String>,
}

impl AddressBook {
    /// An address book that begins with these new addresses of peers.
    pub(crate) fn new(moved: impl IntoIterator<Item = (u64, String)>) -> Self {
        Self { announced: moved.into_iter().collect(), ..Self::default() }
    }

    /// Sets the id of the member that uses the book.
    pub(crate) fn set_member_id(&mut self, member: u64) {
        self.member = member;
    }

    pub(crate) fn address(&self, peer: u64) -> Option<&str> {
        self.announced.get(&peer).or_else(|| self.recorded.get(&peer)).map(String::as_str)
    }

    pub(crate) fn greeting(&self, to: u64, contact: Contact) -> Greeting {
        Greeting { group: self.group, from: self.member, to, contact }
    }

    /// Checks the greeting of a peer and notes its address. The error says why the
    /// peer is refused.
    pub(crate) fn accept_greeting(&mut self, greeting: &Greeting) -> Result<(), PeerError> {
        let Greeting { group, from, to, contact } = greeting;
        if *to != self.member || from == to {
            return Err(PeerError::Greeting(format!(
                "member {from} looks for member {to}, this is member {}",
                self.member
            )));
        }
        // A new member does not know its group yet, and accepts that of the first
        // peer.
        if self.recorded.is_empty() && self.group == 0 {
            self.group = *group;
        }
        let is_other_group = *group != self.group;
        #[cfg(test)]
        let is_other_group = is_other_group && !is_planted(PlantedBug::AcceptOtherGroups);
        if is_other_group {
            return Err(PeerError::Greeting(format!("member {from} belongs to another group")));
        }
        #[cfg(test)]
        if is_planted(PlantedBug::IgnoreAnnouncedAddresses) {
            return Ok(());
        }
        if !contact.address.is_empty() {
            self.announced.insert(*from, contact.address.clone());
        }
        Ok(())
    }

    /// Takes over the addresses that the group has recorded.
    pub(crate) fn update_members(&mut self, members: &Members) {
        if members.ids().is_empty() {
            // Not a member yet: only peers that have connected are known.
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
        let greeting = |group, from, to| Greeting { group, from, to, contact: contact("c:1") };
        let cases = [
            ("a member", greeting(7, 2, 1), Ok(())),
            (
                "another receiver",
                greeting(7, 2, 3),
                Err("member 2 looks for member 3, this is member 1"),
            ),
            ("itself", greeting(7, 1, 1), Err("member 1 looks for member 1, this is member 1")),
            ("another group", greeting(8, 2, 1), Err("member 2 belongs to another group")),
        ];
        for (name, greeting, expected) in cases {
            let result =
                book_of_member_1().accept_greeting(&greeting).map_err(|error| error.to_string());
            assert_eq!(result, expected.map_err(String::from), "{name}");
        }
    }

    #[test]
    fn announced_addresses_take_precedence() {
        let mut book = book_of_member_1();
        assert_eq!(book.address(2), Some("b:1"));
        let greeting = Greeting { group: 7, from: 2, to: 1, contact: contact("c:1") };
        assert_eq!(book.accept_greeting(&greeting).map_err(|error| error.to_string()), Ok(()));
        assert_eq!(book.address(2), Some("c:1"));
        book.update_members(&Members { group: 7, ..Members::with_single_voter(1) });
        assert_eq!(book.address(2), None, "a removed member is forgotten");
    }

    #[test]
    fn new_members_accept_the_first_group() {
        let mut book = AddressBook::default();
        book.set_member_id(4);
        let greeting = |group| Greeting { group, from: 2, to: 4, contact: contact("b:1") };
        assert_eq!(book.accept_greeting(&greeting(7)).map_err(|error| error.to_string()), Ok(()));
        assert!(book.accept_greeting(&greeting(8)).is_err());
    }
}
