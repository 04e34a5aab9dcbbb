//! Follows the cluster's own host names and stub zones ([`skiff_api::dns`]).

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::{Name, RData, RecordType, rdata::PTR};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::runtime::watcher::Config;
use skiff_api::dns::{NAME, NAMESPACE, Settings};
use skiff_client::{Api, Change, Delays, Reflector};
use skiff_files::Access;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::LISTING_GRACE;
use super::answer::{address_data, lower_case, parse_reversed, record};
use super::forward::Reply;
use super::upstream::Server;

/// Pauses after failed lists.
const LIST_DELAYS: Delays = Delays::new(Duration::from_millis(100), Duration::from_secs(5));

/// The state of the settings. Without them any name may be one of the cluster's own.
pub(super) enum Known {
    /// Queries wait.
    Soon,
    /// Queries fail.
    Nothing,
    Names(Arc<OwnNames>),
}

/// The settings, with the name servers of the stub zones.
#[derive(Default)]
pub(super) struct OwnNames {
    settings: Settings,
    servers: HashMap<SocketAddr, Arc<Server>>,
}

impl OwnNames {
    /// Leaves out the name servers at `own`, which would forward to themselves.
    fn new(settings: Settings, own: &[SocketAddr]) -> Self {
        let addresses = settings.stub_zones.iter().map(|(_, address)| *address);
        let others = addresses.filter(|address| !own.contains(address));
        let servers = others.map(|at| (at, Server::new(at))).collect();
        Self { settings, servers }
    }

    /// The response for a host name or for the reverse name of its address.
    pub(super) fn answer(&self, name: &Name, kind: RecordType) -> Option<Reply> {
        let text = lower_case(name);
        let mut all = Vec::from_iter(self.settings.addresses(&text).into_iter().map(address_data));
        if let Some(ip) = parse_reversed(&text) {
            let hosts = self.settings.hosts.iter();
            let hosts = hosts.filter(|(host, at)| *at == ip && !host.starts_with('*'));
            let names = hosts.filter_map(|(host, _)| Name::from_ascii(format!("{host}.")).ok());
            all.extend(names.map(PTR).map(RData::PTR));
        }
        if all.is_empty() && name.is_localhost() && self.settings.servers(&text).is_empty() {
            all.extend([Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()].map(address_data));
        }
        // A wildcard must not hide the records of `_acme-challenge` or `_dmarc`.
        let is_known = !all.is_empty() && (kind.is_ip_addr() || !text.starts_with('_'));
        let asked = all.into_iter().filter(|data| data.record_type() == kind);
        let answers = asked.map(|data| record(name, data)).collect();
        is_known.then(|| Reply { authoritative: true, answers, ..Reply::default() })
    }

    /// The name servers for a name in a stub zone.
    pub(super) fn servers(&self, name: &Name) -> Option<Vec<Arc<Server>>> {
        let addresses = self.settings.servers(&lower_case(name));
        let servers = addresses.iter().filter_map(|address| self.servers.get(address).cloned());
        (!addresses.is_empty()).then(|| servers.collect())
    }
}

/// Publishes the ConfigMap's settings. The file `copy` keeps them for a start without a master.
pub(super) async fn follow(
    client: Client,
    own: Vec<SocketAddr>,
    copy: Option<PathBuf>,
    names_tx: watch::Sender<Known>,
) -> Infallible {
    let only = Config::default().fields(&format!("metadata.name={NAME}"));
    let mut changes = Reflector::new(Api::<ConfigMap>::namespaced(client, NAMESPACE), only)
        .list_delays(LIST_DELAYS);
    let grace_ends = skiff_clock::after(Instant::now(), LISTING_GRACE);
    let read = |data: &BTreeMap<String, String>| {
        let data = data.iter().map(|(key, text)| (key.as_str(), text.as_str()));
        let settings = Settings::read(data).unwrap_or_else(|mistake| {
            warn!(%mistake, "the ConfigMap {NAMESPACE}/{NAME} is ignored");
            Settings::default()
        });
        Known::Names(Arc::new(OwnNames::new(settings, &own)))
    };
    let recall = || serde_json::from_slice(&std::fs::read(copy.as_ref()?).ok()?).ok();
    loop {
        let is_awaited = matches!(*names_tx.borrow(), Known::Soon);
        let change = tokio::select! {
            () = sleep_until(grace_ends), if is_awaited => {
                names_tx.send_replace(recall().as_ref().map_or(Known::Nothing, read));
                continue;
            }
            change = changes.next() => change,
        };
        let data = match (change, changes.list_error()) {
            (Change::Put(map), _) => map.data.unwrap_or_default(),
            (Change::Delete(_), _) => BTreeMap::new(),
            (Change::Listed(found), _) if found.is_empty() => BTreeMap::new(),
            // A master of a release without these settings refuses the list.
            (_, Some(kube::Error::Api(status))) if status.code == 403 => {
                recall().unwrap_or_default()
            }
            _ => continue,
        };
        names_tx.send_replace(read(&data));
        let Some(file) = copy.clone() else { continue };
        let write = move || {
            file.parent().map_or(Ok(()), std::fs::create_dir_all)?;
            skiff_files::ensure(&file, &serde_json::to_vec(&data)?, Access::Private)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(write).await {
            warn!(%error, ?copy, "cannot keep the DNS settings for a start without a master");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_names_have_records_and_stub_zones_never_loop() {
        let data = [("hosts", "10.0.0.1 nas.home *.home"), ("stubZones", "corp 10.96.0.10")];
        let own = ["10.96.0.10:53".parse().unwrap()];
        let names = OwnNames::new(Settings::read(data).unwrap(), &own);
        let ask = |name: &str, kind| {
            let reply = names.answer(&Name::from_ascii(name).unwrap(), kind)?;
            Some(Vec::from_iter(reply.answers.iter().map(|one| one.data.to_string())).join(" "))
        };
        assert_eq!(ask("NAS.home.", RecordType::A).unwrap(), "10.0.0.1");
        assert_eq!(ask("nas.home.", RecordType::AAAA).unwrap(), "");
        assert_eq!(ask("1.0.0.10.in-addr.arpa.", RecordType::PTR).unwrap(), "nas.home.");
        assert_eq!(ask("app.localhost.", RecordType::AAAA).unwrap(), "::1");
        assert_eq!(ask("_dmarc.home.", RecordType::TXT), None);
        assert_eq!(ask("nas.corp.", RecordType::A), None);
        let servers = |name: &str| names.servers(&name.parse().unwrap()).map(|all| all.len());
        assert_eq!((servers("a.corp."), servers("example.")), (Some(0), None));
    }
}
