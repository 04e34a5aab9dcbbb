//! Serves `GET /skiff/v1/backup/volumes`, where a master offers its latest copy of the volumes to
//! the other masters.
//!
//! Without a query, the response is the master's [`Status`]. With a query, it is the archive of one
//! volume. The objects of the backup are not offered, because they contain the keys and settings of
//! the master that wrote them. An offer is kept only in memory.

use std::collections::BTreeMap;
use std::io::SeekFrom;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::future::join_all;
use http::Response;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use skiff_store::Store;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _};
use tokio_util::io::ReaderStream;

use super::nodes::{Saved, Source};
use crate::error::{ApiError, internal};
use crate::masters::known_masters;
use crate::pki::{PEER_USER, Pki};
use crate::request::response::ok_json_response;
use crate::request::user::UserInfo;

/// The URL path at which a master offers its copy of the volumes.
pub(crate) const OFFER_PATH: &str = "/skiff/v1/backup/volumes";

/// A master that does not send its status within this time counts as dead. The time is generous,
/// because a backup keeps a master busy.
const STATUS_TIMEOUT: Duration = Duration::from_secs(15);

/// What a master tells the other masters about its copies of the volumes.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Status {
    /// The master's name while it copies the volumes, and otherwise `None`.
    pub(super) copying_master: Option<String>,
    pub(super) offer: Option<Offer>,
}

/// The latest backup for which a master has copied the volumes from their nodes.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Offer {
    pub(super) began: Timestamp,
    pub(super) finished: Timestamp,
    pub(super) saved: Saved,
}

impl Offer {
    /// Describes how to fetch this offer through `client`.
    pub(super) fn into_source(self, client: kube::Client) -> Source {
        let path = |volume: &str| format!("{OFFER_PATH}?{}", self.query_for(volume));
        let volumes = self.saved.archives.keys();
        let paths: BTreeMap<String, String> =
            volumes.map(|volume| (volume.clone(), path(volume))).collect();
        Source { client, saved: self.saved, paths }
    }

    /// The query contains the offer's time, so that no master mixes the volumes of two backups.
    fn query_for(&self, volume: &str) -> String {
        form_urlencoded::Serializer::new(String::new())
            .append_pair("began", &self.began.to_string())
            .append_pair("volume", volume)
            .finish()
    }

    fn find_archive(&self, query: &str) -> Option<(PathBuf, Range<u64>)> {
        let mut archives = self.saved.archives.iter();
        let (_, range) = archives.find(|(volume, _)| self.query_for(volume) == query)?;
        Some((self.saved.file.clone(), range.clone()))
    }
}

/// Serves this master's offer, and asks the other masters for their offers.
pub(crate) struct VolumeOffers {
    store: Store,
    pki: Arc<Pki>,
    pub(super) status: Mutex<Status>,
}

impl VolumeOffers {
    pub(crate) fn new(store: Store, pki: Arc<Pki>) -> Self {
        Self { store, pki, status: Mutex::default() }
    }

    pub(crate) async fn handle_request(
        &self,
        user: &UserInfo,
        query: &str,
    ) -> Result<Response<Body>, ApiError> {
        // A role that may read all non-resource URLs must not reveal the files of volumes.
        if user.name != PEER_USER {
            let why = "only a master may fetch them; use `skiff backup FILE`";
            return Err(ApiError::forbidden("", "volumes", "", why));
        }
        let status = self.status.lock().clone();
        if query.is_empty() {
            return ok_json_response(&status);
        }
        let archive = status.offer.and_then(|offer| offer.find_archive(query));
        let (path, range) = archive.ok_or_else(ApiError::no_such_resource)?;
        let mut file = tokio::fs::File::open(path).await.map_err(internal)?;
        file.seek(SeekFrom::Start(range.start)).await.map_err(internal)?;
        let pieces = ReaderStream::with_capacity(file.take(range.end - range.start), 256 << 10);
        Ok(Response::new(Body::from_stream(pieces)))
    }

    /// Returns a client and the status of each other master that responds.
    pub(super) async fn ask_other_masters(&self) -> Vec<(kube::Client, Status)> {
        let local_id = self.store.stats().member;
        let mut requests = Vec::new();
        for (id, address, _) in known_masters(&self.store) {
            if id != local_id {
                requests.push(self.ask(address));
            }
        }
        join_all(requests).await.into_iter().flatten().collect()
    }

    async fn ask(&self, master: SocketAddr) -> Option<(kube::Client, Status)> {
        let request = http::Request::get(OFFER_PATH).body(Vec::new()).ok()?;
        let client = self.pki.master_client(master).ok()?;
        let response = tokio::time::timeout(STATUS_TIMEOUT, client.request_text(request)).await;
        let status = serde_json::from_str(&response.ok()?.ok()?).ok()?;
        Some((client, status))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_query_finds_only_an_archive_of_the_current_offer() {
        let archives = BTreeMap::from([("db".to_owned(), 512..900)]);
        let saved = Saved { file: "backup".into(), archives, ..Saved::default() };
        let began = Timestamp::new(1_800_000_000, 123_456_789).unwrap();
        let offer = Offer { began, finished: began, saved };
        let received: Offer =
            serde_json::from_str(&serde_json::to_string(&offer).unwrap()).unwrap();

        let query = received.query_for("db");
        assert_eq!(offer.find_archive(&query), Some((PathBuf::from("backup"), 512..900)));
        assert_eq!(offer.find_archive(&received.query_for("objects")), None);
        assert_eq!(Offer { began: Timestamp::MAX, ..offer }.find_archive(&query), None);
    }
}
