//! The flags of `skiff restore`, which restores either a whole master or single claims.

use std::path::PathBuf;

use clap::Args;

use super::DATA_DIR;

/// The arguments of `skiff restore`.
#[derive(Debug, Args)]
pub(crate) struct RestoreArgs {
    /// The backup file; with --volume, the default is the newest backup
    ///
    /// You can also give a directory former/TIME, in which a repair has set an earlier state aside.
    #[arg(required_unless_present = "volume")]
    pub(crate) file: Option<PathBuf>,
    /// Data directory of the master to restore
    ///
    /// With --replace or --install, the default is the data directory of the installed service, if
    /// there is one.
    #[arg(long, value_name = "DIR", env = "SKIFF_DATA_DIR", default_value = DATA_DIR)]
    pub(crate) data_dir: PathBuf,
    /// Directory with the old master's keys: its DIR/pki, or a copy [default: the keys in the data
    /// directory]
    ///
    /// A master stores its keys in the subdirectory `pki` of its data directory. Give that
    /// subdirectory of the master that made the backup, or a copy of it.
    #[arg(long, value_name = "DIR")]
    pub(crate) pki: Option<PathBuf>,
    /// The flags for listing claims and for restoring single claims.
    #[command(flatten)]
    pub(crate) claims: RestoreClaimArgs,
    /// The flags for restoring a whole master.
    #[command(flatten)]
    pub(crate) master: RestoreMasterArgs,
}

/// The flags of `skiff restore` for listing claims and for restoring single claims.
#[derive(Debug, Args)]
pub(crate) struct RestoreClaimArgs {
    /// Only list the claims in the backup; needs no cluster and no keys
    #[arg(long, conflicts_with_all = ["volume", "node", "overwrite"])]
    pub(crate) list: bool,
    /// Only bring this claim, or pv/NAME, back into the running cluster
    ///
    /// Repeat the flag to restore several claims from one backup. Their pods start only when all of
    /// them are restored.
    #[arg(long, value_name = "NAMESPACE/CLAIM")]
    pub(crate) volume: Vec<String>,
    /// Node for the claim's files [default: its former node if ready, else a suitable node]
    #[arg(long, value_name = "NODE", requires = "volume")]
    pub(crate) node: Option<String>,
    /// Delete the claim's existing files, so that the restored files replace them
    #[arg(long, requires = "volume")]
    pub(crate) overwrite: bool,
}

impl RestoreClaimArgs {
    /// Whether any of these flags is given. In that case the command works with the backup's
    /// volumes, and does not replace the store.
    pub(crate) fn is_any_given(&self) -> bool {
        self.list || self.overwrite || !self.volume.is_empty() || self.node.is_some()
    }
}

/// The flags of `skiff restore` for restoring a whole master.
#[derive(Debug, Args)]
pub(crate) struct RestoreMasterArgs {
    /// Set the existing store aside, and restart the installed service
    #[arg(long, conflicts_with_all = ["list", "volume"])]
    pub(crate) replace: bool,
    /// File with the recovery key, which decrypts the backup's keys and settings
    #[arg(long, value_name = "KEY", conflicts_with_all = ["pki", "list", "volume"])]
    pub(crate) recovery_key: Option<PathBuf>,
    /// Install and start the master's service, with the settings in the backup
    #[arg(long, conflicts_with_all = ["list", "volume"])]
    pub(crate) install: bool,
    /// Replace the CA and all other keys; without the backup's key, the Secrets are lost
    ///
    /// Use this flag if the key is lost, or if a master was stolen. All kubeconfigs and tokens stop
    /// working, and each node must join again with the command that the restore prints.
    #[arg(long, conflicts_with_all = ["list", "volume"])]
    pub(crate) new_keys: bool,
}

impl RestoreMasterArgs {
    /// Whether the restore acts on this machine's systemd service. Otherwise it only creates files.
    pub(crate) fn uses_service(&self) -> bool {
        self.replace || self.install
    }
}
