//! Decides which master copies the volumes, because each copy pauses the pods that write to them.
//!
//! A master whose backup is due fetches a recent copy from another master. If there is none, it
//! takes a Lease and copies the volumes itself. The other masters wait for that copy.
//!
//! The Lease is neither renewed nor released. It counts only while its holder responds and says
//! that it is copying. So a master that dies blocks nobody, and the masters' clocks do not matter.

use std::time::Duration;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::PostParams;
use skiff_api::validation::cron::{Schedule, Times};
use skiff_client::{Api, Delays, chain};
use skiff_util::clock::{earlier, later};
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::offers::{Offer, Status, VolumeOffers};

/// The name of the Lease in the namespace `kube-system`.
const LEASE: &str = "skiff-volume-backup";

/// If a master's last copy lacked disk space, it lets the other masters go first for this long.
const HEAD_START: Duration = Duration::from_secs(10);

/// The longest pause between two questions to the other masters.
const LONGEST_PAUSE: Duration = Duration::from_secs(10);

/// An offer is ignored if its time is further in the future, because its age is then unknown.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(60);

/// An offer that is older than this is not fetched, even if the schedule is weekly.
const MAX_OFFER_AGE: Duration = Duration::from_secs(24 * 3600);

/// The way in which a master gets the volumes for one backup.
pub(super) enum Turn<'a> {
    /// Fetch the offer from the master that this client reaches.
    Fetch(kube::Client, Box<Offer>),
    /// Copy the volumes from their nodes.
    CopyFromNodes(Copying<'a>),
}

/// Makes the other masters wait until this value is dropped.
pub(super) struct Copying<'a>(&'a VolumeOffers);

impl Copying<'_> {
    /// Ends the turn, and offers its result to the other masters.
    pub(super) fn finish(self, offer: Offer) {
        self.0.status.lock().offer = Some(offer);
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        self.0.status.lock().copying_master = None;
    }
}

/// Selects the offers that can stand for the backup that is due.
#[derive(Clone, Copy)]
pub(super) struct Freshness {
    began_since: Timestamp,
    finished_since: Timestamp,
}

impl Freshness {
    /// Accepts the copies since the latest scheduled time. For a schedule with `@every`, each
    /// master has its own scheduled times, so the copies of the last period are accepted.
    pub(super) fn at(schedule: &Schedule, now: Timestamp) -> Self {
        let since = earlier(now, MAX_OFFER_AGE);
        let finished_since = match schedule {
            Schedule::Every(seconds) => earlier(now, Duration::from_secs(seconds.unsigned_abs())),
            Schedule::Calendar(_) => {
                Times { schedule, zone: &TimeZone::system(), since }.last(now).unwrap_or(since)
            }
        };
        Self { began_since: Timestamp::MIN, finished_since: finished_since.max(since) }
    }

    /// Accepts only copies that began after `time`. File names have a resolution of one second.
    pub(super) fn after(self, time: Timestamp) -> Self {
        Self { began_since: later(time, Duration::from_secs(1)), ..self }
    }

    fn accepts(self, offer: &Offer, now: Timestamp) -> bool {
        let plausible_ends = self.finished_since..=later(now, MAX_CLOCK_SKEW);
        offer.began >= self.began_since && plausible_ends.contains(&offer.finished)
    }
}

/// Waits until another master offers a fresh copy, or until the master `name` may copy the volumes.
/// After `deadline`, a master that is still copying counts as hanging, and loses the Lease.
pub(super) async fn wait_for_turn<'a>(
    offers: &'a VolumeOffers,
    client: &kube::Client,
    name: &str,
    freshness: Freshness,
    deadline: Instant,
) -> Turn<'a> {
    let leases = Api::<Lease>::namespaced(client.clone(), "kube-system");
    let own_offer = offers.status.lock().offer.clone();
    let lacked_room = own_offer.is_some_and(|offer| offer.saved.exhausted_budget.is_some());
    let start = Instant::now();
    let mut pauses = Delays::new(Duration::from_millis(250), LONGEST_PAUSE);
    loop {
        // Read the Lease first. If a master begins to copy after it has sent its status, it changes
        // the Lease, and the write below fails with a conflict.
        let lease = leases.get_opt(LEASE).await.ok().flatten();
        let others = offers.ask_other_masters().await;
        if let Some((client, offer)) = newest_fresh_offer(&others, freshness) {
            return Turn::Fetch(client, Box::new(offer));
        }

        let is_held = others.iter().any(|(_, status)| holds(status, lease.as_ref()));
        let gives_way = lacked_room && !others.is_empty() && start.elapsed() < HEAD_START;
        if !(is_held || gives_way) || Instant::now() >= deadline {
            offers.status.lock().copying_master = Some(name.to_owned());
            let copying = Copying(offers);
            match take_lease(&leases, lease, name).await {
                Ok(()) => return Turn::CopyFromNodes(copying),
                Err(kube::Error::Api(status)) if status.code == 409 => {}
                // A store that refuses writes must not prevent a backup.
                Err(error) => {
                    warn!(error = chain(&error), "cannot take the Lease for copying the volumes");
                    return Turn::CopyFromNodes(copying);
                }
            }
        }
        sleep(pauses.next().unwrap_or(LONGEST_PAUSE)).await;
    }
}

fn newest_fresh_offer(
    others: &[(kube::Client, Status)],
    freshness: Freshness,
) -> Option<(kube::Client, Offer)> {
    let now = skiff_util::clock::now();
    let offers =
        others.iter().filter_map(|(client, status)| Some((client, status.offer.as_ref()?)));
    let fresh = offers.filter(|(_, offer)| freshness.accepts(offer, now));
    let (client, offer) = fresh.max_by_key(|(_, offer)| offer.began)?;
    Some((client.clone(), offer.clone()))
}

/// Whether the master with this status is copying the volumes, and is the holder of the Lease.
fn holds(status: &Status, lease: Option<&Lease>) -> bool {
    let holder = lease.and_then(|lease| lease.spec.as_ref()?.holder_identity.as_ref());
    holder.is_some() && status.copying_master.as_ref() == holder
}

/// Makes `name` the holder of the Lease. Fails with a conflict if the Lease is no longer
/// `observed`.
async fn take_lease(leases: &Api<Lease>, observed: Option<Lease>, name: &str) -> kube::Result<()> {
    let exists = observed.is_some();
    let mut lease = observed.unwrap_or_default();
    lease.metadata.name = Some(LEASE.to_owned());
    lease.spec = Some(LeaseSpec {
        holder_identity: Some(name.to_owned()),
        acquire_time: Some(MicroTime(skiff_util::clock::now())),
        ..LeaseSpec::default()
    });
    let params = PostParams::default();
    if exists {
        leases.replace(LEASE, &params, &lease).await?;
    } else {
        leases.create(&params, &lease).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::nodes::Saved;
    use super::*;

    #[test]
    fn only_a_copy_for_this_scheduled_time_is_fetched() {
        let at = |seconds: i64| Timestamp::from_second(1_800_000_000 + seconds).unwrap();
        let now = at(20);
        let each_minute = Freshness::at(&Schedule::parse("* * * * *").unwrap(), now);
        let hourly = Freshness::at(&Schedule::Every(3600), now);
        for (case, freshness, began, finished, expected) in [
            ("the same scheduled time", each_minute, 0, 5, true),
            ("the previous scheduled time", each_minute, -60, -55, false),
            ("within the period", hourly, -4000, -3000, true),
            ("before the period", hourly, -4000, -3900, false),
            ("already fetched", hourly.after(at(-100)), -100, -90, false),
            ("a wrong clock", hourly, 9000, 9001, false),
        ] {
            let offer = Offer { began: at(began), finished: at(finished), saved: Saved::default() };
            assert_eq!(freshness.accepts(&offer, now), expected, "{case}");
        }
    }

    #[test]
    fn the_lease_counts_only_while_its_holder_copies() {
        let spec = LeaseSpec { holder_identity: Some("a".into()), ..LeaseSpec::default() };
        let lease = Lease { spec: Some(spec), ..Lease::default() };
        for (copying_master, expected) in [(Some("a"), true), (Some("b"), false), (None, false)] {
            let status = Status { copying_master: copying_master.map(str::to_owned), offer: None };
            assert_eq!(holds(&status, Some(&lease)), expected, "{copying_master:?}");
            assert!(!holds(&status, None));
        }
    }
}
