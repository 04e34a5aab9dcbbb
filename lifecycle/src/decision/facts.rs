//! Defines the inputs for deciding whether a master may start or be repaired, and which store it
//! then uses.
//!
//! Each input has only a few possible values, so that a test can try all combinations.

/// The command that the user has given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Intent {
    /// Start the master with `skiff up` or `skiff server`.
    Start(Flags),
    /// Get the state from the other masters with `skiff member rejoin`.
    Rejoin,
    /// Continue without the other masters with `skiff member recover`.
    Recover,
    /// Restore a backup with `skiff restore`.
    Restore {
        /// Whether `--replace` is given.
        replaces: bool,
    },
}

/// The command-line flags that affect the role of a starting master.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Flags {
    /// Whether the user has passed `--join` and `--token`, and whether this token has been used
    /// before.
    pub join: Join,
    /// Whether `--force-new-group` is given and has not already taken effect at an earlier start.
    pub forces: bool,
    /// Whether `--store` selects an external etcd.
    pub uses_etcd: bool,
}

/// The possible combinations of the flags `--join` and `--token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Join {
    /// There is no `--join`.
    #[default]
    No,
    /// `--join` is given, but `--token` is not.
    WithoutToken,
    /// `--join` and `--token` are both given, but they are left over from this master's earlier
    /// join.
    Leftover,
    /// `--join` and `--token` are both given, and this master has not joined with this token
    /// before.
    New,
}

/// The state of a data directory and of the other masters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Facts {
    /// The kind of store that this master has used before, according to its data directory.
    pub recorded: Recorded,
    /// The condition of the store that this master would use now, for example absent, damaged or
    /// intact.
    pub store: Store,
    /// Whether this master has received a member id by joining a cluster.
    pub has_joined: bool,
    /// Whether this master has the key that encrypts the Secrets in its store.
    pub has_keys: bool,
    /// Whether the starting master also runs a node, and that node still has pods of an existing
    /// cluster.
    pub has_pods: bool,
    /// Whether the data directory is a copy of another master's data directory.
    pub is_copy: bool,
    /// The state of the other masters.
    pub peers: Peers,
}

/// The store that a master has used so far: Skiff's built-in store or etcd. This information comes
/// from the files in its data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Recorded {
    /// The master has never had a cluster.
    #[default]
    Nothing,
    /// The master has a cluster, but it is unknown whether it uses the built-in store or etcd. The
    /// file `store.json` is unreadable, or does not name the kind of store.
    Unknown,
    /// The master kept its data in Skiff's built-in store when it last ran.
    BuiltIn,
    /// The master has used an external etcd.
    Etcd,
}

/// The state of a master's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Store {
    /// There is no built-in store, or etcd contains no cluster.
    #[default]
    Absent,
    /// A repair that was replacing the store was interrupted.
    Unfinished,
    /// The store has a member id, but has not received any data from its Raft group yet.
    Joining,
    /// The store exists, but cannot be opened at the moment.
    Unreadable,
    /// The store's files have lost writes that were already acknowledged.
    Damaged,
    /// The Raft group has removed this member.
    Removed,
    /// The cluster ID in the store differs from the cluster ID that is saved in the file
    /// `store.json`.
    Foreign,
    /// The store is the only voter of its Raft group, and its revision is lower than the data
    /// directory records.
    Older,
    /// A restore or a recovery on another master has replaced this store's Raft group.
    Outdated,
    /// The store is intact, and it is the only voter of its Raft group.
    Alone,
    /// The store is intact, and it needs other masters for a quorum.
    Member,
    /// The store's master is running, and has a quorum.
    Serving,
}

/// The state of the other masters, as seen from this master. If their responses indicate different
/// states, the variant that is listed last here wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Peers {
    /// The Raft group has no other master.
    None,
    /// It is unknown whether there are other masters.
    #[default]
    Unknown,
    /// Other masters are known, but none of them responds.
    Silent,
    /// Too few other masters respond to form a quorum, even together with this master.
    Minority,
    /// The other masters are waiting for this master, because they need its vote for a quorum.
    Waiting,
    /// Another master is ahead of this master, because it has newer writes. The other masters have
    /// no quorum.
    Ahead,
    /// The other masters have a quorum without this master.
    Quorum,
    /// The master whose URL the user has given belongs to another cluster or Raft group.
    Foreign,
    /// A newer Raft group of this cluster replaces this master's group. A restore or a recovery on
    /// another master has created the newer group.
    Successor,
}
