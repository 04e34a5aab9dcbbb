//! Watches the custom DNS settings of the cluster, and answers queries from them.
//!
//! The settings are in a ConfigMap ([`skiff_api::dns`]). They contain custom host names with their
//! addresses, and stub zones. A stub zone is a domain whose queries are forwarded to specific name
//! servers.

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
use skiff_util::files::Access;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tracing::warn;

use super::LISTING_GRACE;
use super::answer::{
    address_record_data, parse_reverse_name, record_with_default_ttl, to_lowercase_text,
};
use super::forward::Reply;
use super::upstream::UpstreamServer;

/// The minimum and maximum retry delay after listing the ConfigMap has failed.
const LIST_DELAYS: Delays = Delays::new(Duration::from_millis(100), Duration::from_secs(5));

/// Whether the custom DNS settings are available. Without the settings, no query may be forwarded,
/// because any name could be a custom name.
pub(super) enum CustomDnsSettingsState {
    /// The settings are still being loaded, so queries wait.
    Loading,
    /// The custom DNS settings could not be loaded in time, so DNS queries for external names fail.
    Unavailable,
    /// The cluster's custom host names and stub zones have been loaded.
    Loaded(Arc<CustomNames>),
}

/// The cluster's custom host names and stub zones, with a client for each name server of a stub
/// zone.
#[derive(Default)]
pub(super) struct CustomNames {
    settings: Settings,
    servers: HashMap<SocketAddr, Arc<UpstreamServer>>,
}

impl CustomNames {
    /// Creates a client for each name server of a stub zone. Servers at `own_addresses` are left
    /// out, because this DNS server would otherwise forward queries to itself.
    fn new(settings: Settings, own_addresses: &[SocketAddr]) -> Self {
        let addresses = settings.stub_zones.iter().map(|(_, address)| *address);
        let other_addresses = addresses.filter(|address| !own_addresses.contains(address));
        let servers =
            other_addresses.map(|address| (address, UpstreamServer::new(address))).collect();
        Self { settings, servers }
    }

    /// Returns the reply for a custom host name, for the reverse lookup of such a host's address,
    /// or for a name under `localhost`. Returns `None` if the query must be forwarded.
    pub(super) fn reply_for_host_name(&self, name: &Name, kind: RecordType) -> Option<Reply> {
        let text = to_lowercase_text(name);

        // Collect the records of all types that exist for the name.
        let addresses = self.settings.addresses(&text);
        let mut records: Vec<RData> = addresses.into_iter().map(address_record_data).collect();
        if let Some(ip) = parse_reverse_name(&text) {
            let hosts = self.settings.hosts.iter();
            let hosts_with_ip =
                hosts.filter(|(host, host_ip)| *host_ip == ip && !host.starts_with('*'));
            let names =
                hosts_with_ip.filter_map(|(host, _)| Name::from_ascii(format!("{host}.")).ok());
            records.extend(names.map(PTR).map(RData::PTR));
        }

        // Names under `localhost` get the loopback addresses, unless the settings define them.
        if records.is_empty() && name.is_localhost() && self.settings.servers(&text).is_empty() {
            records.push(address_record_data(Ipv4Addr::LOCALHOST.into()));
            records.push(address_record_data(Ipv6Addr::LOCALHOST.into()));
        }
        if records.is_empty() {
            return None;
        }

        // A wildcard also matches names such as `_acme-challenge` or `_dmarc`. The wildcard must
        // not hide their real records, so only queries for addresses are answered here.
        if text.starts_with('_') && !kind.is_ip_addr() {
            return None;
        }

        let requested = records.into_iter().filter(|data| data.record_type() == kind);
        let answers = requested.map(|data| record_with_default_ttl(name, data)).collect();
        Some(Reply { authoritative: true, answers, ..Reply::default() })
    }

    /// Returns the name servers of the stub zone that contains `name`, or `None` if the name is in
    /// no stub zone.
    pub(super) fn stub_zone_servers(&self, name: &Name) -> Option<Vec<Arc<UpstreamServer>>> {
        let addresses = self.settings.servers(&to_lowercase_text(name));
        if addresses.is_empty() {
            return None;
        }
        let servers = addresses.iter().filter_map(|address| self.servers.get(address).cloned());
        Some(servers.collect())
    }
}

/// Watches the ConfigMap with the custom DNS settings, and publishes each version of the settings
/// on `names_tx`.
///
/// The settings are also saved in `settings_file`. They are then available after a start even if no
/// master can be reached.
pub(super) async fn watch_dns_settings(
    client: Client,
    own_addresses: Vec<SocketAddr>,
    settings_file: Option<PathBuf>,
    names_tx: watch::Sender<CustomDnsSettingsState>,
) -> Infallible {
    let only_this_config_map = Config::default().fields(&format!("metadata.name={NAME}"));
    let mut changes =
        Reflector::new(Api::<ConfigMap>::namespaced(client, NAMESPACE), only_this_config_map)
            .list_delays(LIST_DELAYS);
    let loading_deadline = skiff_util::clock::after(Instant::now(), LISTING_GRACE);
    let parse_settings = |data: &BTreeMap<String, String>| {
        let data = data.iter().map(|(key, text)| (key.as_str(), text.as_str()));
        let settings = Settings::read(data).unwrap_or_else(|mistake| {
            warn!(
                %mistake,
                "ignoring the ConfigMap {NAMESPACE}/{NAME}, because its DNS settings are invalid"
            );
            Settings::default()
        });
        CustomDnsSettingsState::Loaded(Arc::new(CustomNames::new(settings, &own_addresses)))
    };
    let read_saved_data = || -> Option<BTreeMap<String, String>> {
        let bytes = std::fs::read(settings_file.as_ref()?).ok()?;
        serde_json::from_slice(&bytes).ok()
    };

    loop {
        let is_loading = matches!(*names_tx.borrow(), CustomDnsSettingsState::Loading);
        let change = tokio::select! {
                () = sleep_until(loading_deadline), if is_loading => {
                    // No master has responded in time, so use the saved settings if there are any.
                    let state = match read_saved_data() {
                        Some(data) => parse_settings(&data),
                        None => CustomDnsSettingsState::Unavailable,
                    };
                    names_tx.send_replace(state);
                    continue;
                }
                change = changes.next() => change,
        };
        let data = match change {
            Change::Put(config_map) => config_map.data.unwrap_or_default(),
            Change::Delete(_) => BTreeMap::new(),
            Change::Listed(listed) if listed.is_empty() => BTreeMap::new(),
            Change::Listing | Change::Listed(_) => continue,
        };
        names_tx.send_replace(parse_settings(&data));

        // Save the settings for the next start. Writing a file blocks, so another thread does it.
        let Some(file) = settings_file.clone() else { continue };
        let save_settings = move || {
            if let Some(directory) = file.parent() {
                std::fs::create_dir_all(directory)?;
            }
            skiff_util::files::ensure(&file, &serde_json::to_vec(&data)?, Access::Private)
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(save_settings).await {
            warn!(
                %error,
                copy = ?settings_file,
                "cannot save the custom DNS settings to a file, so they may be missing or \
                 outdated after a restart when no master can be reached"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_names_have_records_and_stub_zones_never_loop() {
        let data = [("hosts", "10.0.0.1 nas.home *.home"), ("stubZones", "corp 10.96.0.10")];
        let own_addresses = ["10.96.0.10:53".parse().unwrap()];
        let names = CustomNames::new(Settings::read(data).unwrap(), &own_addresses);
        let ask = |name: &str, kind| {
            let reply = names.reply_for_host_name(&Name::from_ascii(name).unwrap(), kind)?;
            Some(
                Vec::from_iter(reply.answers.iter().map(|record| record.data.to_string()))
                    .join(" "),
            )
        };
        assert_eq!(ask("NAS.home.", RecordType::A).unwrap(), "10.0.0.1");
        assert_eq!(ask("nas.home.", RecordType::AAAA).unwrap(), "");
        assert_eq!(ask("1.0.0.10.in-addr.arpa.", RecordType::PTR).unwrap(), "nas.home.");
        assert_eq!(ask("app.localhost.", RecordType::AAAA).unwrap(), "::1");
        assert_eq!(ask("_dmarc.home.", RecordType::TXT), None);
        assert_eq!(ask("nas.corp.", RecordType::A), None);
        let servers = |name: &str| {
            names.stub_zone_servers(&name.parse().unwrap()).map(|servers| servers.len())
        };
        assert_eq!((servers("a.corp."), servers("example.")), (Some(0), None));
    }
}
