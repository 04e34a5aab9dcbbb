//! Serves `/skiff/v1/members` and `/skiff/v1/join`, which list, add and remove the masters of the
//! cluster.
//!
//! These paths are not part of the Kubernetes API. RBAC treats them as non-resource URLs. Among the
//! default roles, `cluster-admin` may use all of them, `skiff:master` may only list the members,
//! and `skiff:join-master` may only join.
//!
//! A new master receives the cluster's keys, which give it full access. It therefore needs a join
//! token for masters (see [`crate::additions::join::Purpose`]). A join token for nodes is refused.
//!
//! | Request | Effect |
//! |---|---|
//! | `GET members` | Lists the members, the leader and the progress of each member. |
//! | `GET members?local` | Does the same, but does not wait to check the quorum. |
//! | `DELETE members/ID` | Removes a member permanently. |
//! | `POST members/ID/promote` | Makes a learner a voter. |
//! | `POST join` | Adds the caller as a learner, which can become a voter after catching up. |
//!
//! A learner that has caught up is promoted as soon as it has asked to become a voter, unless the
//! group already has the maximum number of voters.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http::{Method, Response};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use skiff_api::untyped::items;
use skiff_store::{Change, Contact, MAX_VOTERS, MemberStatus, Store, StoreError};

use crate::config::Config;
use crate::error::ApiError;
pub use crate::masters::JOIN_PATH;
use crate::masters::can_read_from_store;
use crate::pki::encryption_key::HISTORY;
use crate::pki::{self, files};
use crate::request::response::ok_json_response;
use crate::stored::object;
use crate::stored::object_keys;

/// The URL path for listing and changing the members of the Raft group.
pub const MEMBERS_PATH: &str = "/skiff/v1/members";

/// With this query, [`MEMBERS_PATH`] responds at once with what the master itself knows.
pub(super) const LOCAL_STATUS_QUERY: &str = "local";

/// The maximum size of a request body, in bytes.
const MAX_BODY_BYTES: usize = 16 << 10;

/// The maximum number of retries of a membership change while the Raft group is busy. The group is
/// busy while the leader hands over its leadership, or while another change is in progress.
const MAX_RETRIES: u32 = 20;
/// The pause before a membership change is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// This duration is certainly longer than the time between two heartbeats of a node.
const MAX_HEARTBEAT_INTERVAL: std::time::Duration = std::time::Duration::from_secs(1000);

/// The state of the Raft group, as one member sees it.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Group {
    /// The id of the member that sent this response, or 0 if the cluster uses etcd.
    pub member: u64,
    /// The Raft term.
    pub term: u64,
    /// The index of the newest log entry that the member has applied.
    pub applied_index: u64,
    /// The newest revision of the store.
    pub revision: u64,
    /// The size of the Raft log on disk, in bytes.
    pub log_bytes: u64,
    /// The size of the store's key-value data on disk, in bytes. The Raft log is not included.
    pub state_bytes: u64,
    /// The number of durable writes (disk syncs).
    pub syncs: u64,
    /// Average time of a durable write in microseconds.
    pub sync_micros: u64,
    /// All members of the Raft group, sorted by id.
    pub members: Vec<Member>,
}

/// The response to `GET /skiff/v1/members`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct GroupStatus {
    /// The members of the Raft group, and the state that the responding member has applied.
    #[serde(flatten)]
    pub group: Group,
    /// Index of this member's newest log entry, committed or not.
    pub last_index: u64,
    /// The term of this member's newest log entry. When two logs are compared, the log with the
    /// higher term is ahead. If the terms are equal, the log with the higher index is ahead.
    pub last_term: u64,
    /// Whether the group has a quorum. To find out, the member performs a read that a majority must
    /// confirm. The value is `None` if the request has the query `local`.
    pub has_quorum: Option<bool>,
}

/// One master, as a member of the Raft group.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Member {
    /// The member's id in the Raft group. Ids are never reused.
    pub id: u64,
    /// The master's name.
    pub name: String,
    /// The `HOST:PORT` of the master's API server. Both clients and other masters connect to it.
    pub address: String,
    /// Whether the member is a voter. Otherwise it is a learner.
    pub voter: bool,
    /// Whether the member is the leader.
    pub leader: bool,
    /// The index of the newest log entry that the member is known to have. Only the leader reports
    /// this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub matched_index: Option<u64>,
    /// Whether the member has responded to the leader recently. Only the leader reports this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub active: Option<bool>,
}

/// The body of a new master's request to join the cluster. The new master starts as a Raft learner,
/// which cannot vote, and remains a learner until it calls [`crate::ApiServer::obtain_vote`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinRequest {
    /// The name of the new master.
    pub name: String,
    /// The `HOST:PORT` of the new master's API server.
    pub address: String,
    /// The Raft member id that the joining master got in an earlier, unfinished attempt to join.
    /// That member never received any data, so it is removed and replaced by a new member.
    pub replaces: Option<u64>,
    /// Whether the new master also runs a node, which has the same name as the master.
    #[serde(default)]
    pub runs_node: bool,
    /// This must be true. Otherwise a master of 0.1.6 makes the new master a voter before the new
    /// master has asked. Later masters ignore the field.
    #[serde(default)]
    pub asks_for_vote: bool,
    /// Whether the new master may replace a voter that has the same address. The sender must be
    /// sure that the old voter no longer listens on that address.
    #[serde(default)]
    pub takes_address: bool,
}

/// The response to a join request: the new master's id, and the cluster's keys and settings.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct JoinAnswer {
    /// The new master's id in the Raft group.
    pub id: u64,
    /// The name and the content of each key file that all masters share.
    pub keys: Vec<(String, String)>,
    /// The address ranges for pods.
    pub cluster_cidr: skiff_util::ip::Cidrs,
    /// The address ranges for Services.
    pub service_cidr: skiff_util::ip::Cidrs,
}

/// The names of the key and certificate files that all masters share.
const SHARED_KEYS: [&str; 4] = ["ca.crt", "ca.key", "sa.key", "sealing.key"];

/// Handles a request for [`MEMBERS_PATH`], or for a path below it.
pub(crate) async fn handle_members_request(
    method: &Method,
    path: &str,
    query: &str,
    store: &Store,
) -> Result<Response<Body>, ApiError> {
    let subpath = path.strip_prefix(MEMBERS_PATH).unwrap_or_default();
    let segments: Vec<&str> = subpath.split('/').skip(1).collect();
    let parse_id = |text: &str| {
        text.parse::<u64>().map_err(|_| ApiError::bad_request("a member's id must be a number"))
    };
    match (method, &segments[..]) {
        (&Method::GET, []) if query == LOCAL_STATUS_QUERY => {
            return ok_json_response(&read_local_status(store));
        }
        (&Method::GET, []) => return ok_json_response(&read_group_status(store).await),
        (&Method::DELETE, [member]) => remove(store, parse_id(member)?).await?,
        (&Method::POST, [member, "promote"]) => {
            let promotion = Change::Promote { id: parse_id(member)?, replaces: None };
            apply_membership_change(store, promotion).await?;
        }
        _ => return Err(ApiError::method_not_allowed()),
    }
    ok_json_response(&describe_raft_group(store))
}

/// Removes a member from the Raft group. A member can also remove itself. On success, the other
/// members continue without the removed member.
pub async fn remove(store: &Store, id: u64) -> Result<(), StoreError> {
    match apply_membership_change(store, Change::Remove { id }).await {
        // Treat the error `Removed` as success if this member wanted to remove itself. The error
        // occurs when another member reports the removal before this member has applied it.
        Err(StoreError::Removed) if id == store.stats().member => Ok(()),
        result => result.map(drop),
    }
}

/// Asks the Raft leader to promote this master from learner to voter. Then waits, as
/// `ApiServer::obtain_vote` describes.
///
/// To ask, the master sets the flag `promote` in its own membership record (`Contact`).
pub(crate) async fn request_promotion_to_voter(store: &Store) -> Result<(), StoreError> {
    let id = store.stats().member;
    let mut members_changed_rx = store.members_changed();
    while !store.is_etcd() {
        let members = store.members();
        let has_max_voters = members.iter().filter(|member| member.voter).count() >= MAX_VOTERS;
        match members.into_iter().find(|member| member.id == id) {
            Some(member) if member.voter || member.contact.promote && has_max_voters => break,
            Some(member) if !member.contact.promote => {
                let contact = Contact { promote: true, ..member.contact };
                match apply_membership_change(store, Change::Contact { id, contact }).await {
                    Ok(_) => {}
                    Err(error) if error.is_retryable() => tokio::time::sleep(RETRY_PAUSE).await,
                    Err(error) => return Err(error),
                }
            }
            _ => tokio::select! {
                _ = members_changed_rx.changed() => {}
                error = store.failed() => return Err(error),
            },
        }
    }
    Ok(())
}

async fn read_group_status(store: &Store) -> GroupStatus {
    let has_leader = store.leadership().borrow().leader.is_some();
    let has_quorum = Some(has_leader && can_read_from_store(store).await);
    GroupStatus { has_quorum, ..read_local_status(store) }
}

/// Returns the state of the group without asking another master.
pub(super) fn read_local_status(store: &Store) -> GroupStatus {
    let skiff_store::Stats { last_index, last_term, .. } = store.stats();
    GroupStatus { group: describe_raft_group(store), last_index, last_term, has_quorum: None }
}

/// Changes the members of the Raft group. Retries the change while the group is busy.
async fn apply_membership_change(store: &Store, change: Change) -> Result<u64, StoreError> {
    let mut retries = 0;
    loop {
        match store.change_members(change.clone()).await {
            Err(StoreError::MembershipBusy(_)) if retries < MAX_RETRIES => {
                retries += 1;
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            result => return result,
        }
    }
}

fn describe_raft_group(store: &Store) -> Group {
    let stats = store.stats();
    Group {
        member: if store.is_etcd() { 0 } else { stats.member },
        term: stats.term,
        applied_index: stats.applied_index,
        revision: stats.revision.0,
        log_bytes: stats.log_bytes,
        state_bytes: stats.state_bytes,
        syncs: stats.syncs,
        sync_micros: (stats.sync_time.as_micros() / u128::from(stats.syncs.max(1))) as u64,
        members: store.members().into_iter().map(Member::from).collect(),
    }
}

impl From<MemberStatus> for Member {
    fn from(status: MemberStatus) -> Self {
        Self {
            id: status.id,
            name: status.contact.name,
            address: status.contact.address,
            voter: status.voter,
            leader: status.leader,
            matched_index: status.matched_index,
            active: status.active,
        }
    }
}

/// Handles a POST to [`JOIN_PATH`].
pub(crate) async fn handle_join_request(
    body: Body,
    store: &Store,
    config: &Config,
) -> Result<Response<Body>, ApiError> {
    let request: JoinRequest =
        serde_json::from_slice(&read_request_body(body).await?).map_err(|error| {
            ApiError::bad_request(format!("the body is not a valid request to join: {error}"))
        })?;
    if request.address.rsplit_once(':').is_none_or(|(_, port)| port.parse::<u16>().is_err()) {
        return Err(ApiError::bad_request("the address of a master must have the form HOST:PORT"));
    }
    if request.runs_node {
        check_node_name_is_free(&request, store).await?;
    }
    // The new master needs the key files that all masters share, such as the CA key. Check that
    // these files are readable before adding the new master to the Raft group.
    read_shared_keys(&config.data_dir)?;
    store.snapshot_latest().await?;
    for MemberStatus { id, contact, voter, leader, .. } in store.members() {
        let has_same_address = contact.address == request.address;
        let is_known_alive = leader || id == store.stats().member;
        if has_same_address && (is_known_alive || voter && !request.takes_address) {
            let advice = match is_known_alive {
                true => "give this master its own address with --node-ip".to_owned(),
                false => format!("if it is lost, run `skiff member remove {id}` on another master"),
            };
            let message = format!("member {id} is at {} already; {advice}", contact.address);
            return Err(StoreError::Membership(message).into());
        }
        // Remove an old member that the new master replaces. This is a member with the same
        // address, or the learner that the request names. For example, such a member remains if the
        // master never received the response to an earlier join request.
        if has_same_address || !voter && Some(id) == request.replaces {
            apply_membership_change(store, Change::Remove { id }).await?;
        }
    }
    let contact = Contact { address: request.address, name: request.name, promote: false };
    let id = apply_membership_change(store, Change::AddLearner { id: 0, contact }).await?;
    // Read the shared key files again, now that the new master is a member. A key rotation may have
    // created a new key since the first read, and the new master needs that key too.
    let keys = read_shared_keys(&config.data_dir)?;
    let cluster_cidr = config.cluster_cidr;
    let service_cidr = config.service_cidr;
    ok_json_response(&JoinAnswer { id, keys, cluster_cidr, service_cidr })
}

/// Rejects the join request if a Ready node with the same name has another address. Otherwise both
/// machines would run the pods of that node.
async fn check_node_name_is_free(request: &JoinRequest, store: &Store) -> Result<(), ApiError> {
    let key = object_keys::object("", "nodes", "", &request.name);
    let snapshot = store.snapshot_latest().await?;
    let Some(entry) = snapshot.get(&key) else { return Ok(()) };
    // Ignore a node that has sent no heartbeat since the store's restore from a backup or its
    // recovery. The Ready condition of such a node is outdated.
    let lease_key =
        object_keys::object("coordination.k8s.io", "leases", "kube-node-lease", &request.name);
    let revisions_since_heartbeat =
        snapshot.get(&lease_key).map(|lease| snapshot.revision().0.abs_diff(lease.modified.0));
    let is_silent_since_restore = revisions_since_heartbeat
        .is_some_and(|revisions| skiff_api::restore::is_leap(revisions, MAX_HEARTBEAT_INTERVAL));
    if is_silent_since_restore {
        return Ok(());
    }
    let status = &object::decode_entry(&entry)?["status"];
    let joining_ip =
        request.address.parse::<SocketAddr>().ok().map(|address| address.ip().to_string());
    let is_ready =
        |condition: &Value| condition["type"] == "Ready" && condition["status"] == "True";
    let is_joining_ip = |address: &Value| address["address"].as_str() == joining_ip.as_deref();
    if items(&status["conditions"]).iter().any(is_ready)
        && !items(&status["addresses"]).iter().any(is_joining_ip)
    {
        let why = "this node is Ready at another address; if that node is this machine, give that \
             address with --node-ip, otherwise choose another --node-name";
        return Err(ApiError::conflict("", "nodes", &request.name, why));
    }
    Ok(())
}

pub(super) fn is_shared_key_file(name: &str) -> bool {
    SHARED_KEYS.contains(&name) || name == HISTORY
}

/// Reads the key files that all masters share. Returns the name and the content of each file.
pub(super) fn read_shared_keys(data_dir: &Path) -> Result<Vec<(String, String)>, ApiError> {
    let dir = pki::dir(data_dir);
    let read = |name: &str| match files::read(&dir.join(name)) {
        Ok(Some(text)) => Ok((name.to_owned(), text)),
        Ok(None) => {
            Err(ApiError::internal(format!("this master has no {name} in its pki directory")))
        }
        Err(error) => Err(ApiError::internal(error.to_string())),
    };
    let history = [HISTORY].into_iter().filter(|name| dir.join(name).exists());
    SHARED_KEYS.into_iter().chain(history).map(read).collect()
}

async fn read_request_body(body: Body) -> Result<Bytes, ApiError> {
    let bytes = axum::body::to_bytes(body, MAX_BODY_BYTES).await;
    bytes.map_err(|_| ApiError::bad_request("the request body could not be read"))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn status_code_of_request(
        store: &Store,
        config: &Config,
        method: Method,
        path: &str,
        body: &str,
    ) -> u16 {
        let outcome = if path == JOIN_PATH {
            handle_join_request(Body::from(body.to_owned()), store, config).await
        } else {
            handle_members_request(&method, path, "", store).await
        };
        outcome.unwrap_or_else(ApiError::into_response).status().as_u16()
    }

    #[tokio::test]
    async fn members_are_listed_joined_and_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(dir.path(), ([127, 0, 0, 1], 0).into(), [127, 0, 0, 1].into());
        let store = Store::memory().await.unwrap();
        let join = r#"{"name":"two","address":"10.0.0.2:6443"}"#;
        let cases = [
            (Method::GET, MEMBERS_PATH, "", 200),
            (Method::PUT, MEMBERS_PATH, "", 405),
            (Method::DELETE, "/skiff/v1/members/x", "", 400),
            (Method::DELETE, "/skiff/v1/members/1", "", 400),
            // A master cannot join while the key files do not exist.
            (Method::POST, JOIN_PATH, join, 500),
            (Method::POST, JOIN_PATH, r#"{"name":"two","address":"nowhere"}"#, 400),
        ];
        for (method, path, body, expected) in cases {
            let name = format!("{method} {path} {body}");
            assert_eq!(
                status_code_of_request(&store, &config, method, path, body).await,
                expected,
                "{name}"
            );
        }
        assert_eq!(describe_raft_group(&store).members.len(), 1);
        drop(crate::open_pki(&config, &[]).unwrap());
        pki::encryption_key(dir.path()).unwrap();
        assert_eq!(
            status_code_of_request(&store, &config, Method::POST, JOIN_PATH, join).await,
            200
        );
        let joined = describe_raft_group(&store).members;
        assert_eq!((joined[1].id, joined[1].voter, &*joined[1].name), (2, false, "two"));
        // The same master repeats its request after a lost response.
        assert_eq!(
            status_code_of_request(&store, &config, Method::POST, JOIN_PATH, join).await,
            200
        );
        let ids: Vec<_> =
            describe_raft_group(&store).members.iter().map(|member| member.id).collect();
        assert_eq!(ids, [1, 3], "ids are not reused");
        let corrected =
            r#"{"name":"two","address":"10.0.0.3:6443","replaces":3,"asksForVote":true}"#;
        assert_eq!(
            status_code_of_request(&store, &config, Method::POST, JOIN_PATH, corrected).await,
            200
        );
        assert!(!store.members()[1].contact.promote, "a new master must ask for its vote");
        assert_eq!(
            status_code_of_request(&store, &config, Method::DELETE, "/skiff/v1/members/4", "")
                .await,
            200
        );
        assert_eq!(describe_raft_group(&store).members.len(), 1);
    }

    #[tokio::test]
    async fn the_leader_of_two_leaves_and_the_other_goes_on() {
        let stores = Store::memory_group(2, &Default::default()).await.unwrap();
        assert_eq!(read_group_status(&stores[0]).await.has_quorum, Some(false));
        let leadership =
            *stores[0].leadership().wait_for(|now| now.leader.is_some()).await.unwrap();
        let id = leadership.leader.unwrap();
        let leader = &stores[id as usize - 1];
        let other = &stores[id as usize % 2];
        request_promotion_to_voter(other).await.unwrap();
        for _ in 0..2 {
            remove(leader, id).await.unwrap();
        }
        let GroupStatus { group, last_index, last_term, has_quorum } =
            read_group_status(other).await;
        assert_eq!((group.members.len(), has_quorum), (1, Some(true)));
        assert_eq!((last_index, last_term), (group.applied_index, group.term));
    }
}
