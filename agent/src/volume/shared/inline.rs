//! Prevents pods from reaching other pods' shared volumes through an `nfs` volume in the pod's
//! spec.
//!
//! The node mounts a pod's `nfs` volume from the node's own address. The NFS servers of shared
//! volumes trust that address. So a pod could name a node's NFS server and read any shared volume
//! there. The agent therefore rejects such a server if the path is in or above the volumes
//! directory. This applies to all nodes, because a mount of `/` also shows exports that are added
//! later.
//!
//! The check runs only in namespaces that enforce a Pod Security level. In other namespaces it
//! would be useless, because a pod can become root on its node anyway.
//!
//! After mounting, the mount is checked again in the kernel's mount table. A host name may resolve
//! differently the second time, and a path may be a symbolic link.
//!
//! The pods of an account get no inline `nfs` volume at all. The API server rejects such pods, so
//! this rule concerns only pods that were stored earlier.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use async_trait::async_trait;
use k8s_openapi::api::core::v1::{Namespace, Node, Pod, Service, Volume};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kube::api::ListParams;
use kube::{Client, ResourceExt};
use skiff_api::account::{NO_INLINE_NFS, is_account};
use skiff_api::pod::is_static;
use skiff_api::pod_security::{Level, Policies};
use skiff_api::shared_volume::{EXPORTED_DIR, NFS_PORT};
use skiff_api::volume::LOCAL_VOLUMES_DIR;
use skiff_client::Api;

use crate::volume::driver::{Driver, MountedVolume, SetUpRequest, VolumeSource};
use crate::volume::mount_points::nfs_mounts_below;
use crate::volume::mounts;
use crate::volume::nfs::NfsDriver;

/// The driver of inline `nfs` volumes.
pub(crate) struct InlineNfsDriver(pub(crate) Client);

#[async_trait]
impl Driver for InlineNfsDriver {
    fn plugin_name(&self) -> &'static str {
        NfsDriver.plugin_name()
    }

    fn handles(&self, source: VolumeSource<'_>) -> bool {
        matches!(source, VolumeSource::Inline(_)) && NfsDriver.handles(source)
    }

    async fn set_up(&self, request: &SetUpRequest<'_>) -> anyhow::Result<MountedVolume> {
        let permission = Permission::read_for_pod(&self.0, request.pod, request.data_dir).await;
        let permission = permission.context("cannot check whether the pod may use this server")?;
        let forbidden = match permission {
            Permission::Everything => return NfsDriver.set_up(request).await,
            Permission::Except(forbidden) => forbidden,
            Permission::Nothing => bail!(NO_INLINE_NFS),
        };
        let VolumeSource::Inline(Volume { nfs: Some(requested), .. }) = request.source else {
            return NfsDriver.set_up(request).await;
        };
        let refusal = format!(
            "{}:{} may lead to the shared volumes of a node, and the namespace has a Pod Security \
             level; use a claim, for which an administrator can create a PersistentVolume",
            requested.server, requested.path
        );
        let addresses =
            tokio::net::lookup_host((requested.server.trim_matches(['[', ']']), NFS_PORT)).await;
        let path = Some(Path::new(&requested.path));
        if addresses
            .into_iter()
            .flatten()
            .any(|server| forbidden.is_forbidden(Some(server.ip()), path))
        {
            bail!(refusal);
        }
        // Note whether the volume is already mounted. If the check below rejects the volume, only a
        // new mount is removed. An existing mount was made before the namespace restricted its
        // pods, and a running pod still uses it.
        let is_new = !mounts::is_mounted(&request.place.dir).await.unwrap_or_default();
        let mounted = NfsDriver.set_up(request).await?;
        let mut kernel_mounts = mounts::run_with_hang_timeout(
            &mounted.path,
            mounts::RESPONSE_TIMEOUT,
            nfs_mounts_below,
        )
        .await?;
        // For an NFS 3 mount, the kernel does not show the real path on the server, so the path
        // cannot be checked. But such a mount reaches only the directories that the server exports
        // now. So allow it if this node knows of no server or export of shared volumes.
        let state = super::keeper::load_state(request.data_dir);
        if state.servers.is_empty() && state.retired.is_empty() && state.exports.is_empty() {
            kernel_mounts.retain(|mount| mount.path.is_some());
        }
        if kernel_mounts
            .iter()
            .any(|mount| forbidden.is_forbidden(mount.server, mount.path.as_deref()))
        {
            if is_new {
                mounts::detach_and_remove_tree(&mounted.path).await?;
            }
            bail!(refusal);
        }
        Ok(mounted)
    }
}

/// What a pod may mount through an inline `nfs` volume.
enum Permission {
    /// Everything that the pod's node may mount.
    Everything,
    Except(ForbiddenExports),
    Nothing,
}

impl Permission {
    async fn read_for_pod(client: &Client, pod: &Pod, data_dir: &Path) -> kube::Result<Self> {
        if is_static(pod) {
            return Ok(Self::Everything);
        }
        let namespace = pod.namespace().unwrap_or_default();
        let namespace = Api::<Namespace>::all(client.clone()).get(&namespace).await?;
        if is_account(&namespace.metadata) {
            return Ok(Self::Nothing);
        }
        let labels = namespace.labels();
        let (policies, _) = Policies::from_labels(|key| labels.get(key).map(String::as_str));
        if policies.enforce.level == Level::Privileged {
            return Ok(Self::Everything);
        }
        ForbiddenExports::read(client, data_dir).await.map(Self::Except)
    }
}

/// The NFS servers and paths that a pod must not use in an inline `nfs` volume.
struct ForbiddenExports {
    /// The addresses that lead to the NFS server of a node. Loopback addresses are not listed, but
    /// are forbidden too.
    servers: BTreeSet<IpAddr>,
    /// The directories in which the nodes store their volumes.
    dirs: BTreeSet<PathBuf>,
}

impl ForbiddenExports {
    /// Collects the addresses of the nodes' NFS servers, and the nodes' volume directories.
    async fn read(client: &Client, data_dir: &Path) -> kube::Result<Self> {
        let state = super::keeper::load_state(data_dir);
        let mut forbidden = Self { servers: state.retired, dirs: BTreeSet::new() };
        forbidden.servers.extend(state.former.keys().chain(state.servers.values()));
        for node in Api::<Node>::all(client.clone()).list(&ListParams::default()).await? {
            let addresses = node.status.iter().flat_map(|status| status.addresses.iter().flatten());
            forbidden.servers.extend(parse_ip_addresses(addresses.map(|entry| &entry.address)));
            let dirs = [LOCAL_VOLUMES_DIR, EXPORTED_DIR].map(|name| node.annotations().get(name));
            forbidden.dirs.extend(dirs.into_iter().flatten().map(PathBuf::from));
        }
        forbidden.add_service_addresses(client).await?;
        Ok(forbidden)
    }

    /// Adds the addresses of Services that have a node's NFS server as an endpoint.
    async fn add_service_addresses(&mut self, client: &Client) -> kube::Result<()> {
        let mut slices =
            Api::<EndpointSlice>::all(client.clone()).list(&ListParams::default()).await?;
        slices.retain(|slice| {
            let mut endpoints =
                parse_ip_addresses(slice.endpoints.iter().flat_map(|endpoint| &endpoint.addresses));
            slice.ports.iter().flatten().any(|port| port.port == Some(NFS_PORT.into()))
                && endpoints.any(|endpoint| self.servers.contains(&endpoint))
        });
        for slice in slices {
            let Some(name) = slice.labels().get("kubernetes.io/service-name") else { continue };
            let services: Api<Service> =
                Api::namespaced(client.clone(), &slice.namespace().unwrap_or_default());
            let service = services.get_opt(name).await?.unwrap_or_default();
            let spec = service.spec.unwrap_or_default();
            let ingress = service.status.and_then(|status| status.load_balancer?.ingress);
            let load_balancer_ips =
                ingress.iter().flatten().filter_map(|ingress| ingress.ip.as_ref());
            let service_ips = spec.cluster_ips.iter().chain(&spec.external_ips).flatten();
            self.servers.extend(parse_ip_addresses(service_ips.chain(load_balancer_ips)));
        }
        Ok(())
    }

    /// Returns whether a mount with this server and path is forbidden. An unknown server or path is
    /// assumed to be a forbidden one.
    fn is_forbidden(&self, server: Option<IpAddr>, path: Option<&Path>) -> bool {
        let is_node =
            |ip: IpAddr| ip.is_loopback() || ip.is_unspecified() || self.servers.contains(&ip);
        let has_volumes = |path: &Path| {
            path.iter().any(|part| part == ".." || part.to_string_lossy().starts_with("pvc-"))
                || self.dirs.iter().any(|dir| dir.starts_with(path) || path.starts_with(dir))
        };
        server.is_none_or(|ip| is_node(ip.to_canonical())) && path.is_none_or(has_volumes)
    }
}

fn parse_ip_addresses<'a>(texts: impl Iterator<Item = &'a String>) -> impl Iterator<Item = IpAddr> {
    texts.filter_map(|text| text.parse().ok())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::pod::fake_api::FakeApi;
    use crate::pod::testing::from_json;

    #[tokio::test]
    async fn a_pod_security_level_forbids_only_the_volumes_of_nodes() {
        let api = FakeApi::new();
        let dir = tempfile::tempdir().unwrap();
        let dirs = json!({LOCAL_VOLUMES_DIR: "/skiff/volumes", EXPORTED_DIR: "/disk/volumes"});
        let status = json!({"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]});
        api.put("/api/v1/nodes/n", json!({"metadata": {"annotations": dirs}, "status": status}));
        for (name, ip, endpoint) in
            [("node", "10.96.0.2", "192.0.2.1"), ("pod", "10.96.0.3", "10.244.0.2")]
        {
            let slice = json!({
                "metadata": {"namespace": "a", "labels": {"kubernetes.io/service-name": name}},
                "addressType": "IPv4", "ports": [{"port": 2049}], "endpoints": [{"addresses": [endpoint]}],
            });
            api.put(
                &format!("/apis/discovery.k8s.io/v1/namespaces/a/endpointslices/{name}"),
                slice,
            );
            api.put(
                &format!("/api/v1/namespaces/a/services/{name}"),
                json!({"spec": {"clusterIPs": [ip]}}),
            );
        }
        let client = api.client();
        let pod: Pod = from_json(json!({"metadata": {"namespace": "a"}}));
        let read = || Permission::read_for_pod(&client, &pod, dir.path());
        assert!(read().await.is_err(), "the level is unknown");
        api.put("/api/v1/namespaces/a", json!({}));
        assert!(matches!(read().await, Ok(Permission::Everything)));
        let labels = json!({skiff_api::account::LABEL: "a"});
        api.put("/api/v1/namespaces/a", json!({"metadata": {"labels": labels}}));
        assert!(matches!(read().await, Ok(Permission::Nothing)));
        let labels = json!({"pod-security.kubernetes.io/enforce": "baseline"});
        api.put("/api/v1/namespaces/a", json!({"metadata": {"labels": labels}}));
        let Ok(Permission::Except(forbidden)) = read().await else { panic!("no exceptions") };
        for (server, path, expected) in [
            ("192.0.2.1", Some("/"), true),
            ("192.0.2.1", Some("//skiff/./volumes/v/a"), true),
            ("192.0.2.1", Some("/srv/../skiff"), true),
            ("192.0.2.1", Some("/disk"), true),
            ("192.0.2.1", None, true),
            ("::ffff:127.0.0.2", Some("/"), true),
            ("0.0.0.0", Some("/other/pvc-1"), true),
            ("10.96.0.2", Some("/"), true),
            ("192.0.2.1", Some("/srv/media"), false),
            ("10.96.0.3", Some("/"), false),
            ("192.0.2.9", None, false),
        ] {
            let is_forbidden = forbidden.is_forbidden(server.parse().ok(), path.map(Path::new));
            assert_eq!(is_forbidden, expected, "{server} {path:?}");
        }
    }
}
