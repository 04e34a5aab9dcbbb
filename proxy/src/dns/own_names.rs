//! Follows the cluster's own host names and stub zones ([`skiff_api::dns`]).

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::rr::{Name, RData, RecordType, rdata::PTR};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::Client;
use kube::runtime::watcher::Config;
use skiff_api::dns::{NAME, NAMESPACE, Settings};
use skiff_client::{Api, Change, Delays, Reflector};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::LISTING_GRACE;
use super::answer::{address_data, lower_case, parse_reversed, record};
use super::forward::Reply;
use super::upstream::Server;

/// Pauses after failed lists. A master of an earlier release refuses them.
const LIST_DELAYS: Delays = Delays::new(Duration::from_millis(100), Duration::from_secs(30));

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
        let servers = others.filter_map(|at| Some((at, Server::new(at)?))).collect();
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
        let is_known = !all.is_empty();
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

/// Publishes the ConfigMap's settings, or empty ones if no master answers soon. Until then
/// queries wait, because the host's name servers would answer that the names do not exist.
pub(super) async fn follow(
    client: Client,
    own: Vec<SocketAddr>,
    names_tx: watch::Sender<Option<Arc<OwnNames>>>,
) -> Infallible {
    let only = Config::default().fields(&format!("metadata.name={NAME}"));
    let mut changes = Reflector::new(Api::<ConfigMap>::namespaced(client, NAMESPACE), only)
        .list_delays(LIST_DELAYS);
    let grace_ends = skiff_clock::after(Instant::now(), LISTING_GRACE);
    loop {
        let is_awaited = names_tx.borrow().is_none();
        let data = tokio::select! {
            () = sleep_until(grace_ends), if is_awaited => None,
            change = changes.next() => match change {
                Change::Put(map) => map.data,
                Change::Delete(_) => None,
                Change::Listed(found) if found.is_empty() => None,
                Change::Listing | Change::Listed(_) => continue,
            },
        };
        let data = data.iter().flatten().map(|(key, text)| (key.as_str(), text.as_str()));
        let settings = Settings::read(data).unwrap_or_else(|mistake| {
            warn!(%mistake, "the ConfigMap {NAMESPACE}/{NAME} is ignored");
            Settings::default()
        });
        names_tx.send_replace(Some(Arc::new(OwnNames::new(settings, &own))));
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
        assert_eq!(ask("nas.corp.", RecordType::A), None);
        let servers = |name: &str| names.servers(&name.parse().unwrap()).map(|all| all.len());
        assert_eq!((servers("a.corp."), servers("example.")), (Some(0), None));
    }
}
