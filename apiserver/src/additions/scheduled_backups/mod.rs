//! Makes backups on a schedule. A master writes its backups to a directory, and deletes its oldest
//! backups.
//!
//! The name of a backup file contains the cluster's id, the master's name and the time. So several
//! masters can share a directory, and a new cluster never deletes a backup of an earlier cluster.
//! The files are the only state. If a backup became due while the machine was off, it is made at
//! the next start.
//!
//! Backups with volumes form a second series with the same schedule, so that they do not delay the
//! backups of objects.
//!
//! - `runner` decides when a backup is due, and reports its result.
//! - `series` names and lists the files, and writes the backups of objects.
//! - `turn` lets only one master copy the volumes, and `offers` serves that copy to the others.
//! - `nodes` is the interface to the code that writes the backups with volumes.

mod runner;
mod series;

mod nodes;
mod offers;
mod turn;

use std::path::PathBuf;

use futures::future::{OptionFuture, join3};
use jiff::Timestamp;
use skiff_api::validation::cron::Schedule;
use skiff_client::{Recorder, RecorderOptions};

pub use self::nodes::{Failure, Job, NOT_STARTED, Nodes, Saved, Source, Survey};
pub(crate) use self::offers::{OFFER_PATH, VolumeOffers};
use self::runner::BackupRunner;
pub(crate) use self::runner::Master;
pub use self::runner::{FAILED, next};
use self::series::{BackupSeries, OBJECTS_SUFFIX, VOLUMES_SUFFIX};
pub use self::series::{INCOMPLETE, RESERVE};
use crate::masters::cluster_id::Stamp;

/// The settings of scheduled backups: where and when to write them, and how many to keep.
#[derive(Clone)]
pub struct Settings {
    /// The directory in which the backup files are written.
    pub dir: PathBuf,
    /// The cron schedule of the backups, in this machine's time zone.
    pub schedule: Schedule,
    /// The number of backup files that this master keeps.
    pub keep: u16,
    /// If the directory has no backup yet, the first backup is due at the first scheduled time
    /// after this time. With `None`, the first backup is made at once.
    pub first_after: Option<Timestamp>,
}

/// Makes the scheduled backups of a master. `master_dirs` contains the master's data directory and
/// the directory of its store. A failed backup is reported and tried again.
pub(crate) async fn run(
    settings: Settings,
    master_dirs: [PathBuf; 2],
    master: Master<'_>,
    nodes: &dyn Nodes,
) {
    let cluster = Stamp::of(master.store).map(|stamp| stamp.cluster).unwrap_or_default();
    let cluster_prefix = format!("skiff-{cluster:.8}-");
    let series = BackupSeries {
        dir: settings.dir,
        prefix: format!("{cluster_prefix}{}-", master.name.replace('/', "-")),
        suffix: OBJECTS_SUFFIX,
        keep: settings.keep,
        master_dirs,
    };
    let (events, write_events) = Recorder::new(master.client.clone(), RecorderOptions::default());
    let runner = BackupRunner {
        master,
        cluster_prefix,
        schedule: settings.schedule,
        first_after: settings.first_after,
        events,
        nodes,
    };
    let volume_backups = nodes.saves_volumes().then(|| {
        runner.write_backups_forever(BackupSeries { suffix: VOLUMES_SUFFIX, ..series.clone() })
    });
    let object_backups = runner.write_backups_forever(series);
    join3(object_backups, OptionFuture::from(volume_backups), write_events).await;
}
