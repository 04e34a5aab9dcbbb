//! Inputs of the decision. Each has few values, so that a test can try all combinations.

/// The command that the user has given.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// `skiff up` or `skiff server`.
    Start(Flags),
    /// `skiff member rejoin`.
    Rejoin,
    /// `skiff member recover`.
    Recover,
    /// `skiff restore`.
    Restore {
        /// Whether `--replace` is given.
        replaces: bool,
    },
}

/// The flags of a start that bear on the master's role.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Flags {
    /// `--join` and `--token`.
    pub join: Join,
    /// `--force-new-group`, unless it has taken effect at an earlier start.
    pub forces: bool,
    /// `--store`.
    pub uses_etcd: bool,
}

/// `--join` and `--token`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Join {
    /// There is no `--join`.
    #[default]
    No,
    /// `--join` comes without a token.
    WithoutToken,
    /// The flags remain from this master's join.
    Leftover,
    /// This master has not joined with that token.
    New,
}

/// The state of a data directory and of the other masters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Facts {
    /// The store that this master has used.
    pub recorded: Recorded,
    /// The store that it would use now.
    pub store: Store,
    /// Whether it has an id from a join.
    pub has_joined: bool,
    /// Whether it has the key that encrypts a store.
    pub has_keys: bool,
    /// Whether the start would run a node that has pods of a cluster.
    pub has_pods: bool,
    /// Whether the directory is a copy of another master's.
    pub is_copy: bool,
    /// The other masters.
    pub peers: Peers,
}

/// The store that a master has used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Recorded {
    /// It has never had a cluster.
    #[default]
    Nothing,
    /// It has a cluster, and the record is unreadable or of an early release.
    Unknown,
    /// The built-in store.
    BuiltIn,
    /// An external etcd.
    Etcd,
}

/// The state of a store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Store {
    /// There is none, or etcd holds no cluster.
    #[default]
    Absent,
    /// A repair was interrupted.
    Unfinished,
    /// It has an id, and has received nothing from its group.
    Joining,
    /// It cannot be opened now.
    Unreadable,
    /// Its files have lost acknowledged writes.
    Damaged,
    /// Its group has removed it.
    Removed,
    /// It holds another cluster than the recorded one.
    Foreign,
    /// It is the only voter, and behind the recorded revision.
    Older,
    /// A restore or a recovery elsewhere has replaced its group.
    Outdated,
    /// It is sound, and the only voter.
    Alone,
    /// It is sound, and needs other masters.
    Member,
    /// Its master runs, and has a quorum.
    Serving,
}

/// The other masters, by the most important answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum Peers {
    /// The group has no other master.
    None,
    /// Nothing tells whether there are any.
    #[default]
    Unknown,
    /// None of them answers.
    Silent,
    /// Too few answer for a quorum, even with this master.
    Minority,
    /// They have a quorum only together with this master.
    Waiting,
    /// They have no quorum, and one has later writes than this master.
    Ahead,
    /// They have a quorum without this master.
    Quorum,
    /// The master that the user has named serves another cluster or group.
    Foreign,
    /// A later group continues this cluster.
    Successor,
}
