//! Defines a master's start settings, and uses them to open the master's keys and store.
//!
//! Settings that belong to the whole cluster, such as the address ranges, are completed from the
//! store.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use skiff_api::cluster_settings::ClusterSettings;
use skiff_apiserver::Config;
use skiff_apiserver::pki::{self, Pki};
use skiff_network_host::survey::Used;
use skiff_store::{Contact, EtcdConfig, EtcdTls, PeerConfig, Store, StoreConfig};
use skiff_util::ip::{Cidrs, Family};

use crate::disk::membership::Membership;
use crate::disk::record::Record;
use crate::disk::{self, API_ONLY, store_dir};
use crate::ranges::{Ranges, Wanted};

/// The store's watch history may use at most the machine's memory divided by this number.
const HISTORY_MEMORY_DIVISOR: u64 = 32;

/// The settings with which a master starts.
pub struct Settings {
    /// The API server's settings, except the address ranges.
    pub api: Config,
    /// The name of this master. Its node has the same name.
    pub name: String,
    /// Whether the process also runs a node.
    pub runs_node: bool,
    /// Whether `--api-only` is given.
    pub is_api_only: bool,
    /// The URLs from `--join`, separated by commas.
    pub join: Option<String>,
    /// The join token from `--token`.
    pub token: Option<String>,
    /// Whether `--force-new-group` is given, which makes this master the only member of a new Raft
    /// group.
    pub forces: bool,
    /// New addresses of other masters, each with the master's member id.
    pub moved: Vec<(u64, String)>,
    /// The endpoints of an external etcd, and the TLS settings for connecting to it. `None` for the
    /// built-in store.
    pub etcd: Option<(Vec<String>, Option<EtcdTls>)>,
    /// The IP address ranges for pods and Services, from the flags `--cluster-cidr` and
    /// `--service-cidr`.
    pub ranges: Wanted,
    /// The address ranges that this machine already uses, which a new cluster should avoid.
    pub used: Vec<Used>,
    /// The machine's addresses, for the server's certificate.
    pub addresses: Vec<IpAddr>,
    /// The size of the machine's memory, if it is known.
    pub memory_bytes: Option<u64>,
    /// The minimum timeout for Raft elections.
    pub election_timeout: Duration,
}

/// The settings, keys and open store that the API server needs to start.
pub struct Opened {
    /// The API server's settings, including the cluster's address ranges.
    pub api: Config,
    /// The cluster's certificates and keys.
    pub pki: Arc<Pki>,
    /// The master's open store.
    pub store: Store,
    /// The cluster's settings, which the master publishes for the nodes.
    pub info: ClusterSettings,
}

impl Settings {
    /// Creates the settings of a master that is started without any command-line flags.
    pub fn new(api: Config, name: String) -> Self {
        Self {
            api,
            name,
            runs_node: false,
            is_api_only: false,
            join: None,
            token: None,
            forces: false,
            moved: Vec::new(),
            etcd: None,
            ranges: Wanted::default(),
            used: Vec::new(),
            addresses: skiff_agent::address::all(),
            memory_bytes: None,
            election_timeout: Duration::ZERO,
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        SocketAddr::new(self.api.advertise, self.api.bind.port())
    }

    /// Opens the built-in store as a member of its Raft group, or connects to etcd. Also creates
    /// any keys that are missing.
    pub(super) async fn open_store(
        &self,
        force_new_group: bool,
    ) -> anyhow::Result<(Arc<Pki>, Store)> {
        let data_dir = &self.api.data_dir;
        let api = self.api_config_with_ranges(None)?;
        api.validate()?;
        let record = Record::read(data_dir);
        let key =
            pki::encryption_key(data_dir).context("cannot read the key that encrypts secrets")?;
        let others = pki::read_key_history(&pki::dir(data_dir))?;
        let pki = skiff_apiserver::open_pki(&api, &self.addresses)?;
        if let Some((endpoints, tls)) = self.etcd.clone() {
            let failed = format!(
                "cannot use etcd at {}; check that etcd is running, and whether it requires TLS",
                endpoints.join(",")
            );
            let config = EtcdConfig {
                tls,
                decryption_keys: others,
                reserves_empty_etcd: record.is_none(),
                ..EtcdConfig::new(endpoints, key)
            };
            let store = Store::etcd(config).await;
            return Ok((pki, store.context(failed)?));
        }
        let contact = Contact {
            address: self.address().to_string(),
            name: self.name.clone(),
            promote: false,
        };
        let moved =
            record.unwrap_or_default().moved.into_iter().chain(self.moved.clone()).collect();
        let mut config = StoreConfig {
            peers: Some(PeerConfig { contact, tls: pki.peer_client_config()?, moved }),
            joined_as: Membership::read(data_dir)?.map(|saved| saved.id),
            force_new_group,
            decryption_keys: others,
            election_timeout: self.election_timeout,
            ..StoreConfig::new(store_dir(data_dir), key)
        };
        if let Some(memory) = self.memory_bytes {
            config.history_bytes =
                config.history_bytes.min((memory / HISTORY_MEMORY_DIVISOR) as usize);
        }
        Ok((pki, Store::open(config).await?))
    }

    /// Performs the last steps after the master's store has been opened and checked. This updates
    /// the file `store.json`, and reads the cluster's pod and Service address ranges from the
    /// store.
    pub(super) fn record_and_complete(
        &self,
        mut pki: Arc<Pki>,
        store: Store,
    ) -> anyhow::Result<Opened> {
        let data_dir = &self.api.data_dir;
        if self.is_api_only {
            disk::write_atomically(&data_dir.join(API_ONLY), b"")?;
        } else {
            disk::remove_durably(&data_dir.join(API_ONLY))?;
        }
        // Write `store.json` at once for a built-in store, because a Raft member can vote even
        // before its store contains any cluster data. For etcd, the file is written later, when
        // etcd contains a cluster.
        if !store.is_etcd() {
            Record::update_on_disk(data_dir, &store, Some(self.address()))?;
        } else if Record::read(data_dir).is_none() {
            disk::write_atomically(&data_dir.join(disk::record::KNOWN_MARKER), b"")?;
        }
        let stored_settings = skiff_apiserver::cluster_settings::stored(&store);
        let api = self.api_config_with_ranges(stored_settings.as_ref().map(Ranges::of))?;
        tracing::info!(
            pods = %api.cluster_cidr,
            services = %api.service_cidr,
            "the cluster uses these address ranges"
        );
        if api.service_cidr.family() == Family::V6 {
            // This master needs an IPv6 address, because the masters' addresses are the endpoints
            // of the Service `kubernetes`.
            ensure!(
                api.advertise.is_ipv6(),
                "the cluster's primary family is IPv6, but this master has the address {}; give \
                 an IPv6 address with --node-ip",
                api.advertise
            );
            disk::set_family(data_dir, Family::V6)?;
        }
        if api.api_service_ip() != self.api_config_with_ranges(None)?.api_service_ip() {
            // Issue the server's certificate again, because it must include the cluster IP of the
            // Service `kubernetes`.
            pki = skiff_apiserver::open_pki(&api, &self.addresses)?;
        }
        let info = ClusterSettings {
            cluster_cidr: api.cluster_cidr,
            service_cidr: api.service_cidr,
            cluster_dns: api.dns_service_ip(),
            cluster_domain: api.cluster_domain.clone(),
            masters: Vec::new(),
        };
        Ok(Opened { api, pki, store, info })
    }

    /// Returns the API server's settings with the address ranges filled in. `stored` contains the
    /// ranges of an existing cluster, and is `None` for a new cluster.
    fn api_config_with_ranges(&self, stored: Option<Ranges>) -> anyhow::Result<Config> {
        let mut wanted = self.ranges;
        // All masters must use the same pod and Service address ranges. So a master that has joined
        // a cluster keeps the ranges that it received at the join. Its flags can only add the
        // ranges of a second IP family.
        if let Some(saved) = Membership::read(&self.api.data_dir)? {
            let extend = |saved_ranges: Cidrs, flag: Option<Cidrs>| {
                saved_ranges.with(flag.and_then(Cidrs::secondary))
            };
            wanted.cluster_cidr = Some(extend(saved.cluster_cidr, wanted.cluster_cidr));
            wanted.service_cidr = Some(extend(saved.service_cidr, wanted.service_cidr));
        }
        let Ranges { cluster, service } = Ranges::plan(wanted, stored, &self.used)?;
        Ok(Config { cluster_cidr: cluster, service_cidr: service, ..self.api.clone() })
    }
}
