//! Defines the reasons for refusing to start or repair a master, and the messages that explain
//! them.

use std::path::Path;

use skiff_util::advice::DATA_DIR;

/// The reason why Skiff refuses to start or to repair a master, together with the recommended fix.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Refusal {
    /// The problem that prevents the start or the repair.
    pub problem: Problem,
    /// The fix that is recommended to the user.
    pub advice: Advice,
}

/// A problem that prevents the start or the repair of a master.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Problem {
    Unfinished,
    Missing,
    NoKeys,
    Unreadable,
    Damaged,
    Removed,
    Foreign,
    Older,
    Outdated,
    InEtcd,
    NotInEtcd,
    JoinOnEtcd,
    NoToken,
    OwnCluster,
    OtherGroup,
    NodeOfCluster,
    LivingQuorum,
    PeerAhead,
    NoQuorum,
    NoAnswer,
    Occupied,
    Copy,
}

/// The fix that Skiff recommends when it refuses to start or to repair a master. None of the
/// recommended commands destroys data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Advice {
    /// The user must correct the command-line flags. This advice adds no text, because the error
    /// message already names the wrong flags.
    CorrectFlags,
    Start,
    Rejoin,
    RejoinWithToken,
    RejoinOrRestore,
    RejoinOrRecover,
    Recover,
    RecoverThere,
    Restore,
    StopOthers,
    GetKeys,
    RepairEtcd,
}

/// The error that is returned when Skiff refuses to start or to repair a master. Its message
/// describes the problem and the recommended fix.
#[derive(Debug, thiserror::Error)]
#[error("{text}")]
pub struct Refused {
    problem: Problem,
    text: String,
}

/// Values such as paths and addresses for an error message. The message explains why a master
/// cannot be started or repaired.
pub(crate) struct MessageContext<'a> {
    pub(crate) data_dir: &'a Path,
    pub(crate) uses_etcd: bool,
    pub(crate) has_keys: bool,
    /// Details about the store: its own error message, or a description of its revisions.
    pub(crate) detail: &'a str,
    /// The address of the other master that the error message talks about. If no master responds,
    /// this lists the addresses of all other masters.
    pub(crate) peer: &'a str,
    /// The error message may suggest a `skiff restore` command. This text is inserted as the
    /// arguments of that command. It is a placeholder if the backup file is not known.
    pub(crate) backup: &'a str,
}

impl Refused {
    /// Whether the master must be repaired, because every further start would fail too.
    pub fn needs_repair(&self) -> bool {
        matches!(self.problem, Problem::Damaged | Problem::Removed | Problem::Outdated)
    }
}

impl Refusal {
    pub(crate) fn into_error(self, context: &MessageContext) -> Refused {
        let problem = self.problem.text(context);
        let advice = self.advice.text(context);
        let text = if advice.is_empty() { problem } else { format!("{problem}. {advice}") };
        Refused { problem: self.problem, text }
    }
}

impl Problem {
    fn text(self, context: &MessageContext) -> String {
        let MessageContext { detail, peer, uses_etcd, .. } = *context;
        let dir = context.data_dir.display();
        let store = if uses_etcd { "etcd".to_owned() } else { format!("{dir}/store") };
        let record = format!("{dir}/store.json");
        match self {
            Self::Unfinished => format!("the restore or rejoin into {store} did not finish"),
            Self::Missing if uses_etcd => {
                format!(
                    "etcd holds no cluster, but {record} records that this master had a cluster"
                )
            }
            Self::Missing => format!(
                "{store} is missing or empty, and this master needs its state. If the store is \
                 on a separate disk, mount that disk"
            ),
            Self::NoKeys if detail.is_empty() => {
                format!("{dir}/pki/sealing.key is missing, and {store} needs it")
            }
            Self::Unreadable => {
                format!(
                    "{detail}. If you can correct this problem, start the master again, and no \
                     data is lost"
                )
            }
            Self::NoKeys | Self::Damaged | Self::Removed => detail.to_owned(),
            Self::Foreign => format!("{store} holds another cluster than {record} records"),
            Self::Older => {
                format!("{store} {detail}. If the store is on a separate disk, mount that disk")
            }
            Self::Outdated => format!(
                "{store} is outdated: the master at {peer} has continued this cluster without \
                 this master, or in another Raft group"
            ),
            Self::InEtcd => {
                format!(
                    "this master has its state in etcd, as {record} records; specify that etcd \
                     with --store"
                )
            }
            Self::NotInEtcd => format!(
                "this master has its state in {dir}/store, as {record} records; leave --store out"
            ),
            Self::JoinOnEtcd => format!(
                "the master of {dir} uses etcd, where masters need only the same `pki` and \
                 --store; --join and the commands that repair members work only with the \
                 built-in store"
            ),
            Self::NoToken => "--join needs a token; create a token on a master with \
                 `skiff token create --master`"
                .into(),
            Self::OwnCluster => {
                format!(
                    "{store} holds a cluster of its own; to keep that cluster, leave --join out"
                )
            }
            Self::OtherGroup => format!(
                "the master at {peer} serves another cluster or group than the one in {store}; \
                 to keep this master's cluster, leave --join out"
            ),
            Self::NodeOfCluster => format!(
                "the node of {dir} has pods of a cluster, which a new cluster would delete. To \
                 make this machine a master of the existing cluster, add --join URL --token \
                 TOKEN; for a new cluster, give another --data-dir"
            ),
            Self::LivingQuorum => format!(
                "the master at {peer} answers, and enough masters run for a quorum; a new Raft \
                 group would stop these masters and lose their writes"
            ),
            Self::PeerAhead => {
                format!(
                    "the master at {peer} has no quorum either, but has later writes than this \
                     master"
                )
            }
            Self::NoQuorum => format!(
                "the master at {peer} has no quorum without this master; start the masters that \
                 are down"
            ),
            Self::NoAnswer if peer.is_empty() => {
                format!("the master of {dir} knows no other master")
            }
            Self::NoAnswer => format!("no master of this cluster answers at {peer}"),
            Self::Occupied => format!("{store} holds a store already, which may be in use"),
            Self::Copy => format!(
                "{dir} is a copy of another master's directory, and would take that master's \
                 place; use the original directory, or join with an empty --data-dir"
            ),
        }
    }
}

impl Advice {
    fn text(self, context: &MessageContext) -> String {
        let MessageContext { peer, backup, .. } = *context;
        let local_command =
            |command: &str| format!("`skiff {command}{}`", DATA_DIR.with(context.data_dir));
        let rejoin = local_command("member rejoin");
        let recover = local_command("member recover");
        let restore = local_command(&format!("restore {backup} --replace"));
        let rejoin_at =
            format!("If another master runs, run {}", local_command("member rejoin URL"));
        let with_token = format!(
            "{} with a token from `skiff token create --master` on the other master",
            local_command("member rejoin URL --token TOKEN")
        );
        match self {
            Self::CorrectFlags => String::new(),
            Self::Start => "This master needs no repair; start it as usual".into(),
            Self::Rejoin => format!("To get the state from the other masters, run {rejoin}"),
            Self::RejoinWithToken => {
                format!(
                    "To set this master's state aside and join the other cluster, run \
                     {with_token}"
                )
            }
            Self::RejoinOrRestore => {
                format!("{rejoin_at}. If no other master is left, run {restore}")
            }
            Self::RejoinOrRecover => {
                format!("{rejoin_at}. If no other master is left, run {recover}")
            }
            Self::Recover => {
                format!("To continue with this store as the only master, run {recover}")
            }
            Self::RecoverThere => format!(
                "If the quorum is lost permanently, run `skiff member recover` on the master at \
                 {peer}, and then {rejoin} here"
            ),
            Self::Restore => {
                format!("To set this master's state aside and go back to a backup, run {restore}")
            }
            Self::StopOthers => format!(
                "To repair only this master, run {}. To set the whole cluster back to the \
                 backup, stop the other masters with `systemctl stop 'skiff*'`, and repeat this \
                 command",
                if context.has_keys {
                    rejoin
                } else {
                    local_command("install up --join URL --token TOKEN")
                }
            ),
            Self::GetKeys => format!(
                "If another master runs, run {with_token}. If no other master is left, run {}. If \
                 the recovery key is lost too, give --new-keys instead of --recovery-key, which \
                 loses the Secrets",
                local_command("restore BACKUP --recovery-key KEY --replace")
            ),
            Self::RepairEtcd => {
                "Correct --store, or restore etcd's data and this master's keys".into()
            }
        }
    }
}
