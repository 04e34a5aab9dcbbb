//! A revisioned key-value store that does not lose what it acknowledged.
//!
//! Writes go through a Raft log (`raft` over `raft-engine`, one `fdatasync`
//! per batch), are applied to an in-memory ordered map of immutable entries
//! and, in the same order, to a rebuildable state tree in `sled`. Reads come
//! from snapshots of the map; watches read a window of recent history.
//!
//! Knows nothing of Kubernetes or HTTP: keys are text, values are bytes.
//!
//! The modules in the order in which a write passes them:
//!
//! | module | part |
//! |---|---|
//! | `types` | keys, revisions, transactions and errors |
//! | `store` | the handle; validates a transaction on the caller's task |
//! | `wire`, `encryption` | encode it, and encrypt marked values |
//! | `messages` | the queue's requests, and the messages between members |
//! | `driver` | the one thread that writes; collects the requests in batches |
//! | `core` | all decisions, without a clock, a disk or a network |
//! | `raft_node`, `members` | Raft, and the group's voters and learners |
//! | `log`, `peers` | make an entry durable, and send it to the other members |
//! | `state_machine` | applies a committed entry to the ordered map |
//! | `view`, `stats` | publish the result to reads, watches and metrics |
//!
//! In the background `checkpointer` saves the applied state to `state`, so that the log can be
//! truncated. `disk` loads both at the next start, and has backup and recovery. `etcd` replaces
//! Raft and the disk with an external etcd. `sim`, `checker` and `fuzzing` serve tests.

#![cfg_attr(not(test), warn(clippy::arithmetic_side_effects))]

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

pub use disk::advance::{advance_revisions, advance_revisions_with};
pub use disk::backup::{
    Backup, BackupError, Contents, inspect, plain_entries, restore, restore_after,
    restore_with_keys, restore_with_writes, verify,
};
pub use disk::recovery::{RecoverySource, recovery_data, recovery_key_id};
pub use disk::{REVISION_GAP, StoreConfig, awaits_group, renumber};
pub use encryption::key_id;
pub use etcd::{EtcdConfig, EtcdTls};
pub use members::{Change, Contact, MAX_VOTERS};
pub use peers::memory::MemoryNetwork;
pub use peers::stream::{PeerConfig, PeerError, greeting_address};
pub use stats::{MemberStatus, SYNC_BUCKETS_MICROS, SlowSync, Stats};
pub use store::Store;
pub use types::{
    Committed, Compare, Draft, Entry, Event, Key, KeyRange, Leadership, Revision, StoreError, Txn,
    Write,
};
pub use view::Snapshot;
pub use view::ages::Ages;
pub use view::tag::Tag;
pub use view::watch::Watch;
