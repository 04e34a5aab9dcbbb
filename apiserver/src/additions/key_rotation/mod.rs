//! Serves `/skiff/v1/key`: rotates the key that encrypts Secrets, on all masters.
//!
//! The masters talk through one `record` in the store, so the same steps work on etcd.
//! The master that got the request coordinates; each master's own part is in `master`.
//!
//! 1. The coordinator creates the record. Each master answers with a one-time public key.
//! 2. The coordinator draws the new key and encrypts it for each master (`exchange`).
//!    Each saves it beside its current key.
//! 3. The coordinator decides. Each master makes the new key its current one.
//! 4. When all have, each encrypts its data again. The last one deletes the record.
//!
//! Before the decision nothing uses the new key, so a silent master, a crash or another
//! request can end the rotation. After it the masters finish without the coordinator.
//!
//! | request | does |
//! |---|---|
//! | `POST` | rotates, and answers after the decision; on etcd it needs `?masters=N` |
//! | `GET` | reports the [`KeyStatus`]; with `?wait` it gives a rotation 30 s to finish |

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
use record::{ObservedRotation, Rotation, Step};

/// Path of the key. RBAC allows it as a non-resource URL.
pub const PATH: &str = "/skiff/v1/key";

/// Election time-outs within which the next master has to report its step: 10 s on fast disks.
const ELECTION_TIMEOUTS_PER_STEP: u32 = 10;
/// Time for all masters to finish.
const FINISH_TIMEOUT: Duration = Duration::from_secs(30);

/// Time for more masters on an etcd to answer than the request has counted.
const WAIT_FOR_UNCOUNTED_MASTERS: Duration = Duration::from_secs(1);

/// State of the cluster's encryption key.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub struct KeyStatus {
    /// Fingerprint of the key.
    pub key: String,
    /// The masters that have not finished the rotation to this key, in words.
    pub waiting_for: Option<String>,
}

/// Answers a request for [`PATH`].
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
            coordinate_rotation(store, master_count.unwrap_or(0)).await?;
        }
        _ => return Err(ApiError::method_not_allowed()),
    }
    let timeout = if query_parameter("wait").is_some() { FINISH_TIMEOUT } else { Duration::ZERO };
    let status = wait_for_key_status(store, timeout).await?;
    Ok(json_response(StatusCode::OK, Body::from(serde_json::json!(status).to_string())))
}

/// The status once no decided rotation is left, or after `timeout`.
async fn wait_for_key_status(store: &Store, timeout: Duration) -> Result<KeyStatus, ApiError> {
    let deadline = skiff_clock::after(Instant::now(), timeout);
    loop {
        let observed = ObservedRotation::read_latest(store).await?;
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

/// Takes a rotation as far as its decision. `count` is the number of masters on an etcd.
async fn coordinate_rotation(store: &Store, count: usize) -> Result<(), ApiError> {
    let is_on_etcd = store.members().is_empty();
    if is_on_etcd && count == 0 {
        return Err(ApiError::bad_request(
            "every master needs the new key, and etcd does not know how many there are; give their \
             number with --masters",
        ));
    }
    let id = create_rotation_record(store, count).await?;
    if is_on_etcd {
        tokio::time::sleep(WAIT_FOR_UNCOUNTED_MASTERS).await;
    }
    let key: [u8; 32] = rand::random();
    update_record_after_step(store, id, Step::Answered, |rotation| {
        for part in rotation.masters.values_mut() {
            part.wrapped_key = exchange::wrap_key(&key, &part.public_key);
        }
    })
    .await?;
    update_record_after_step(store, id, Step::Saved, |rotation| {
        rotation.decided = Some(key_id(&key))
    })
    .await
}

/// Creates the record, and returns its id. An undecided rotation is replaced, because its
/// coordinator may be dead. A decided one has to finish first.
async fn create_rotation_record(store: &Store, count: usize) -> Result<u64, ApiError> {
    let id = rand::random();
    loop {
        let observed = ObservedRotation::read_latest(store).await?;
        match observed.rotation.clone().filter(|earlier| earlier.decided.is_some()) {
            None => {
                if observed
                    .replace_if_unchanged(Some(Rotation { id, count, ..Rotation::default() }))
                    .await?
                {
                    return Ok(id);
                }
            }
            // A master on an etcd is gone for good.
            Some(earlier) if count < earlier.count => {
                observed.replace_if_unchanged(Some(Rotation { count, ..earlier })).await?;
            }
            Some(_) => {
                if let Some(missing) =
                    wait_for_key_status(store, step_timeout(store)).await?.waiting_for
                {
                    return Err(conflict_error(format!(
                        "the previous rotation still waits for {missing}; start every master, or \
                         remove those that are lost"
                    )));
                }
            }
        }
    }
}

/// Changes the record once all masters have taken `step`. Ends the rotation if they do not.
async fn update_record_after_step(
    store: &Store,
    id: u64,
    step: Step,
    change: impl Fn(&mut Rotation),
) -> Result<(), ApiError> {
    loop {
        let observed = ObservedRotation::read_latest(store).await?;
        let Some(mut rotation) = observed.rotation.clone().filter(|rotation| rotation.id == id)
        else {
            return Err(conflict_error(
                "another rotation has replaced this one; see `skiff key status`",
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
            tokio::time::timeout(step_timeout(store), observed.wait_for_change()).await.is_err();
        if is_late && observed.replace_if_unchanged(None).await? {
            return Err(conflict_error(format!(
                "the key is unchanged, because {missing} did not answer; every master must run a \
                 release that has `skiff key`: start, upgrade or remove the others, and try again"
            )));
        }
    }
}

fn step_timeout(store: &Store) -> Duration {
    store.election_timeout().saturating_mul(ELECTION_TIMEOUTS_PER_STEP)
}

fn conflict_error(message: impl Into<String>) -> ApiError {
    ApiError::new(StatusCode::CONFLICT, "Conflict", message)
}
