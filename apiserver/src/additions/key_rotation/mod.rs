//! Serves `/skiff/v1/key`, which rotates the key that encrypts Secrets on all masters.
//!
//! The masters communicate through one record in the store (see the module `record`), so the same
//! steps also work on etcd. The master that receives the request is the coordinator. The module
//! `master` contains the steps that each master takes.
//!
//! 1. The coordinator creates the record. Each master adds a one-time public key to the record.
//! 2. The coordinator generates the new key, and encrypts it for each master (see the module
//!    `exchange`). Each master saves the new key next to its current key.
//! 3. The coordinator decides that the new key is used. Each master makes the new key its current
//!    key.
//! 4. When all masters have switched, each master encrypts its data again. The last master deletes
//!    the record.
//!
//! Before the decision in step 3, nothing uses the new key. So an unresponsive master, a crash or
//! another request can safely abort the rotation. After the decision, the masters finish the
//! rotation even without the coordinator.
//!
//! | Request | Effect |
//! |---|---|
//! | `POST` | Rotates the key, and responds after the decision. On etcd, it needs `?masters=N`. |
//! | `GET` | Reports the [`KeyStatus`]. With `?wait`, it waits up to 30 s for a rotation to finish. |

mod exchange;
pub(crate) mod master;
mod record;

use std::time::Duration;

use axum::body::Body;
use http::{Method, Response, StatusCode};
use serde::{Deserialize, Serialize};
use skiff_store::{Store, key_id};
use tokio::time::Instant;

use crate::error::ApiError;
use crate::request::response::json_response;
pub use record::RECORD_KEY;
use record::{ObservedKeyRotation, Rotation, Step};

/// The URL path for rotating the encryption key and reading its status. RBAC treats it as a
/// non-resource URL.
pub const PATH: &str = "/skiff/v1/key";

/// During a rotation of the encryption key, one master waits for the other masters to report their
/// progress. This is its time-out for the next report, as a multiple of Raft's election time-out.
/// On fast disks, the result is 10 seconds.
const ELECTION_TIMEOUTS_PER_STEP: u32 = 10;
/// A request with `?wait` waits at most this long for all masters to finish rotating the encryption
/// key.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// With etcd, the user who starts a key rotation states the number of masters, and this number may
/// be too low. The master that leads the rotation waits this long, so that any further masters can
/// register too.
const WAIT_FOR_UNCOUNTED_MASTERS: Duration = Duration::from_secs(1);

/// State of the cluster's encryption key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct KeyStatus {
    /// The fingerprint of the key that encrypts Secrets. This is not the key itself.
    pub key: String,
    /// A text that lists the masters that are still changing to this encryption key. It is `None`
    /// if all masters have finished.
    pub waiting_for: Option<String>,
}

/// Handles a request to rotate the encryption key or to read its status.
pub(crate) async fn handle_request(
    method: &Method,
    query: &str,
    store: &Store,
) -> Result<Response<Body>, ApiError> {
    let query_parameter =
        |name| form_urlencoded::parse(query.as_bytes()).find(|pair| pair.0 == name);
    match *method {
        Method::GET => {}
        Method::POST => {
            let master_count = query_parameter("masters").and_then(|(_, value)| value.parse().ok());
            coordinate_encryption_key_rotation(store, master_count.unwrap_or(0)).await?;
        }
        _ => return Err(ApiError::method_not_allowed()),
    }
    let timeout = if query_parameter("wait").is_some() { FINISH_TIMEOUT } else { Duration::ZERO };
    let status = wait_for_key_status(store, timeout).await?;
    Ok(json_response(StatusCode::OK, Body::from(serde_json::json!(status).to_string())))
}

/// Returns the status of the encryption key. If a rotation is decided but unfinished, this function
/// first waits for it to finish, but no longer than `timeout`.
async fn wait_for_key_status(store: &Store, timeout: Duration) -> Result<KeyStatus, ApiError> {
    let deadline = skiff_util::clock::after(Instant::now(), timeout);
    loop {
        let observed = ObservedKeyRotation::read_latest(store).await?;
        let Some(rotation @ Rotation { decided: Some(key), .. }) = &observed.rotation else {
            return Ok(KeyStatus { key: store.key_id(), waiting_for: None });
        };
        if tokio::time::timeout_at(deadline, observed.wait_for_change()).await.is_err() {
            let missing = |step| rotation.describe_missing_masters(step, &observed.members);
            let waiting_for = missing(Step::Switched).or_else(|| missing(Step::Reencrypted));
            return Ok(KeyStatus { key: key.clone(), waiting_for });
        }
    }
}

/// Starts a rotation of the key that encrypts Secrets. Returns when all masters have saved the new
/// key and have been told to use it. `count` is the number of masters, which is needed only on
/// etcd.
async fn coordinate_encryption_key_rotation(store: &Store, count: usize) -> Result<(), ApiError> {
    let is_on_etcd = store.members().is_empty();
    if is_on_etcd && count == 0 {
        return Err(ApiError::bad_request(
            "every master needs the new key, and etcd does not know how many masters there are; \
             give their number with --masters",
        ));
    }
    let id = create_rotation_record(store, count).await?;
    if is_on_etcd {
        tokio::time::sleep(WAIT_FOR_UNCOUNTED_MASTERS).await;
    }
    let key: [u8; 32] = rand::random();
    advance_key_rotation_when_masters_are_ready(store, id, Step::Answered, |rotation| {
        for part in rotation.masters.values_mut() {
            part.wrapped_key = exchange::wrap_key(&key, &part.public_key);
        }
    })
    .await?;
    advance_key_rotation_when_masters_are_ready(store, id, Step::Saved, |rotation| {
        rotation.decided = Some(key_id(&key))
    })
    .await
}

/// Creates a record in the store to track a new rotation of the encryption key. Returns the
/// rotation's id.
///
/// An earlier rotation may still exist. If the masters were already told to use its new key, that
/// rotation must finish first. Otherwise it is replaced, because the master that led it may have
/// crashed.
async fn create_rotation_record(store: &Store, count: usize) -> Result<u64, ApiError> {
    let id = rand::random();
    loop {
        let observed = ObservedKeyRotation::read_latest(store).await?;
        match observed.rotation.clone().filter(|earlier| earlier.decided.is_some()) {
            None => {
                if observed
                    .replace_if_unchanged(Some(Rotation { id, count, ..Rotation::default() }))
                    .await?
                {
                    return Ok(id);
                }
            }
            // With etcd as the store, the user states the number of masters. This number is lower
            // than in the unfinished key rotation, so a master is gone permanently. Lower the
            // count, so that the unfinished rotation stops waiting for that master.
            Some(earlier) if count < earlier.count => {
                observed.replace_if_unchanged(Some(Rotation { count, ..earlier })).await?;
            }
            Some(_) => {
                if let Some(missing) =
                    wait_for_key_status(store, key_rotation_step_timeout(store)).await?.waiting_for
                {
                    return Err(conflict_error(format!(
                        "cannot rotate the encryption key: the previous rotation still waits \
                         for {missing}; start every master, or remove the masters that are lost"
                    )));
                }
            }
        }
    }
}

/// Waits until all masters have finished the given step of the key rotation. Then applies `change`
/// to the record in the store that tracks the rotation. Aborts the key rotation if a master does
/// not finish the step in time.
async fn advance_key_rotation_when_masters_are_ready(
    store: &Store,
    id: u64,
    step: Step,
    change: impl Fn(&mut Rotation),
) -> Result<(), ApiError> {
    loop {
        let observed = ObservedKeyRotation::read_latest(store).await?;
        let Some(mut rotation) = observed.rotation.clone().filter(|rotation| rotation.id == id)
        else {
            return Err(conflict_error(
                "cannot rotate the encryption key: another rotation has replaced this one; see \
                 `skiff key status`",
            ));
        };
        let Some(missing) = rotation.describe_missing_masters(step, &observed.members) else {
            change(&mut rotation);
            if observed.replace_if_unchanged(Some(rotation)).await? {
                return Ok(());
            }
            continue;
        };
        let is_late =
            tokio::time::timeout(key_rotation_step_timeout(store), observed.wait_for_change())
                .await
                .is_err();
        if is_late && observed.replace_if_unchanged(None).await? {
            return Err(conflict_error(format!(
                "the key is unchanged, because {missing} did not answer; every master must run \
                 a release that has `skiff key`: start, upgrade or remove the missing masters, \
                 and try again"
            )));
        }
    }
}

fn key_rotation_step_timeout(store: &Store) -> Duration {
    store.election_timeout().saturating_mul(ELECTION_TIMEOUTS_PER_STEP)
}

fn conflict_error(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "Conflict", message)
}
