//! `skiff status`: shows the masters with their disks and backups, the copies of the volumes, the
//! age of the cluster, and when its certificates expire.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use kube::Client;
use serde::Serialize;
use skiff_apiserver::master_reports::{self, Backups, Report, SlowSync};
use skiff_apiserver::members::GroupStatus;
use skiff_client::Api;
use skiff_lifecycle::disk::former;
use skiff_lifecycle::peers;

use super::member::{NO_QUORUM_ADVICE, RESPONSE_TIMEOUT, format_member_table, is_state_in_etcd};
use super::volume_copies::{self, ClaimStatus};
use crate::skiff::access;
use crate::skiff::args::StatusArgs;
use crate::skiff::certificates::{self, Certificate, format_time_between};

/// Prints the status of the masters.
pub(crate) async fn run(args: StatusArgs) -> anyhow::Result<()> {
    let former = former::list(&args.master.data_dir);
    let set_aside_lines = String::from_iter(
        former
            .iter()
            .map(|dir| format!("set aside {} ({})\n", dir.display(), former::describe(dir))),
    );
    let key_lines = super::key::take_away::reminders(&args.master.data_dir)
        .into_iter()
        .map(|reminder| format!("warning   {}; {}\n", reminder.problem, reminder.fix));
    let set_aside_lines = String::from_iter(key_lines) + &set_aside_lines;
    let fetch_status = async {
        let client = access::admin_client(&args.master.data_dir)?;
        anyhow::Ok((peers::group_status(&client).await?, client))
    };
    // When a master is repaired, its old data is moved to a separate directory. List these
    // directories even if the status request fails, because a master that does not start may need
    // that old data.
    let (status, client) = fetch_status.await.inspect_err(|_| {
        if args.output.is_none() {
            print!("{set_aside_lines}")
        }
    })?;
    let (created, masters, stored) = tokio::join!(
        cluster_creation_time(&client),
        fetch_master_reports(&client),
        tokio::time::timeout(RESPONSE_TIMEOUT, volume_copies::list_volumes(&client))
    );
    let volumes = match stored {
        Ok(Ok(stored)) => volume_copies::find_copies(&stored, &masters),
        _ => Vec::new(),
    };
    let certificates = certificates::read_certificates(&args.master.data_dir);
    if args.output.is_some() {
        let status = Status { status, former, created, certificates, masters, volumes };
        println!("{}", serde_json::to_string_pretty(&status)?);
        return Ok(());
    }
    let GroupStatus { group, last_index, has_quorum, .. } = status;
    let now = Timestamp::now();
    if let Some(created) = created {
        println!("cluster   {} old", format_time_between(created, now));
    }
    let certificates = certificate_table(&certificates, now);
    let volume_lines = volume_copies::format_lines(&volumes, &masters, &args.master.data_dir, now);
    let report_lines = format_report_lines(&masters, now) + &volume_lines;
    if is_state_in_etcd(&group) {
        println!("store     etcd\nterm      {}\nrevision  {}", group.term, group.revision);
        print!("{report_lines}{set_aside_lines}\n{certificates}");
        return Ok(());
    }
    let leader = group.members.iter().find(|member| member.leader && has_quorum != Some(false));
    let leader = leader.map_or("none: there is no quorum".to_owned(), |member| {
        format!("{} ({})", member.id, member.name)
    });
    println!("leader    {leader}\nterm      {}\nrevision  {}", group.term, group.revision);
    println!(
        "this      {}, log entry {}, log {} KiB, state {} KiB, sync {} µs",
        group.member,
        last_index,
        group.log_bytes >> 10,
        group.state_bytes >> 10,
        group.sync_micros
    );
    print!("{report_lines}{set_aside_lines}\n{}\n{certificates}", format_member_table(&group));
    if has_quorum == Some(false) {
        eprintln!("skiff: {NO_QUORUM_ADVICE}");
    }
    Ok(())
}

/// The output of `skiff status -o json`.
#[derive(Serialize)]
struct Status {
    #[serde(flatten)]
    status: GroupStatus,
    /// The directories with earlier data of this master, which repairs have set aside.
    former: Vec<std::path::PathBuf>,
    /// Time at which the cluster was created.
    #[serde(skip_serializing_if = "Option::is_none")]
    created: Option<Timestamp>,
    certificates: Vec<Certificate>,
    masters: Vec<Report>,
    volumes: Vec<ClaimStatus>,
}

/// Returns the time at which the cluster was created. Returns `None` if it cannot be read, for
/// example without a quorum.
pub(crate) async fn cluster_creation_time(client: &Client) -> Option<Timestamp> {
    let api = Api::<Namespace>::all(client.clone());
    let namespace =
        tokio::time::timeout(RESPONSE_TIMEOUT, api.get("kube-system")).await.ok()?.ok()?;
    namespace.metadata.creation_timestamp.map(|created| created.0)
}

/// Requests each master's report about slow disk writes and scheduled backups. The list is empty if
/// the request fails.
pub(super) async fn fetch_master_reports(client: &Client) -> Vec<Report> {
    let ask = async {
        let request = http::Request::get(master_reports::PATH).body(Vec::new()).ok()?;
        serde_json::from_str(&client.request_text(request).await.ok()?).ok()
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, ask).await.ok().flatten().unwrap_or_default()
}

/// Formats the masters' reports about their disks and backups. Each of these gets one line:
///
/// - a slow disk
/// - the latest backup
/// - a backup that is kept because it has the last copy of a volume
/// - a failed backup
fn format_report_lines(masters: &[Report], now: Timestamp) -> String {
    let mut text = String::new();
    for Report { name, slow_sync, backups, volume_backups, .. } in masters {
        if let Some(SlowSync { seconds, seconds_ago, .. }) = slow_sync {
            text += &format!(
                "warning   {name} has a slow disk: a sync took {seconds:.1}s, {seconds_ago}s ago\n"
            );
        }
        for Backups { file, time, error, last_copies, .. } in backups.iter().chain(volume_backups) {
            let line = match file.as_ref().zip(*time) {
                Some((file, time)) => {
                    format!("backup    {name}: {} ago, {file}\n", format_time_between(time, now))
                }
                None if error.is_some() => format!("backup    {name}: no complete backup\n"),
                None => format!("backup    {name}: none yet\n"),
            };
            // Before the first backup, both kinds of backups have the same line.
            if !text.ends_with(&line) {
                text += &line;
            }
            for last_copy in last_copies {
                text += &format!("kept      {name}: {last_copy}\n");
            }
            if let Some(error) = error {
                text += &format!("warning   {name} has failed to make a backup: {error}\n");
            }
        }
    }
    text
}

fn certificate_table(certificates: &[Certificate], now: Timestamp) -> String {
    let mut text = format!("{:<16} {:<9} EXPIRES IN\n", "CERTIFICATE", "AGE");
    for certificate in certificates {
        let expires_in = match certificate.is_valid(now) {
            true => format_time_between(now, certificate.expires),
            false => "expired; restart Skiff to renew it".to_owned(),
        };
        let age = format_time_between(certificate.issued, now);
        text.push_str(&format!("{:<16} {age:<9} {expires_in}\n", certificate.name));
    }
    text
}
