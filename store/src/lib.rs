//! The store: a key-value database that never loses a write that it has acknowledged.
//!
//! A cluster must remember its objects even if a master crashes, and all masters must agree on the
//! order of the changes. Kubernetes uses etcd for this, and Skiff uses this crate. The store knows
//! nothing about Kubernetes or HTTP: keys are text, and values are bytes.
//!
//! Each write is first appended to a Raft log. The crate `raft` runs the protocol, and
//! `raft-engine` keeps the log on disk, with one `fdatasync` for each batch of writes. The write is
//! then applied to an ordered map of immutable entries in memory, and gets the next *revision*.
//! Later, the changes are saved in the same order to a state tree in `sled`, which can be rebuilt
//! if it is lost. Reads use snapshots of the map. Watches read a window of recent history.
//!
//! A write passes through the modules in this order:
//!
//! | Module | Task |
//! |---|---|
//! | `types`, `disk_error` | define keys, revisions, transactions and errors |
//! | `store` | is the callers' handle, and validates a transaction on the caller's task |
//! | `wire`, `encryption` | encode the transaction, and encrypt the values that need it |
//! | `messages` | defines the requests to the driver, and the messages between members |
//! | `driver` | is the only thread that writes, and collects the requests in batches |
//! | `core` | makes all decisions, without a clock, a disk or a network |
//! | `raft_node`, `members` | run Raft, and track the group's voters and learners |
//! | `log`, `peers` | save a log entry to disk, and send it to the other members |
//! | `state_machine` | applies a committed log entry to the ordered map |
//! | `view`, `stats` | publish the result to reads, watches and metrics |
//!
//! In the background, `checkpointer` saves the applied state to `state`, so that the log can be
//! truncated. `disk` loads the saved state and the log at the next start, and also implements
//! backup and recovery. `etcd` replaces Raft and the disk with an external etcd. `sim`, `checker`
//! and `fuzzing` are only for tests.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

mod disk_error;
mod types;

mod store;

mod encryption;
mod wire;

mod messages;

mod driver;

mod core;

mod members;
mod raft_node;

mod log;
mod peers;

mod state_machine;

mod stats;
mod view;

mod checkpointer;
mod disk;
mod etcd;
mod state;

#[cfg(any(test, feature = "checker"))]
pub mod checker;
#[cfg(any(test, feature = "fuzzing"))]
pub mod fuzzing;
#[cfg(test)]
mod sim;

pub use disk::advance::advance_revisions;
pub use disk::backup::{Backup, BackupError, Contents, inspect, plain_entries, restore, verify};
pub use disk::keyless::{encrypted_entry_names, restore_plain_entries};
pub use disk::recovery::{RECOVERY_ENTRY_KEY, recovery_data, recovery_key_id};
pub use disk::{REVISION_GAP, StoreConfig, awaits_group, renumber};
pub use disk_error::DiskError;
pub use encryption::key_id;
pub use etcd::{EtcdConfig, EtcdTls};
pub use members::{Change, Contact, MAX_VOTERS};
pub use peers::memory::MemoryNetwork;
pub use peers::stream::{PeerConfig, PeerError, greeting_address};
pub use stats::{MemberStatus, SYNC_BUCKETS_MICROS, SlowSync, Stats};
pub use store::{RecoverySource, Store};
pub use types::{
    Committed, Compare, Draft, Entry, Event, Key, KeyRange, Leadership, Revision, StoreError, Txn,
    Write,
};
pub use view::Snapshot;
pub use view::ages::Ages;
pub use view::tag::Tag;
pub use view::watch::Watch;
