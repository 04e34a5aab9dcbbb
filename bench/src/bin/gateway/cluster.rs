//! Starts a Skiff API server without nodes, and a gateway that gets its routes from this API
//! server.

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context;
use futures::{StreamExt, TryStreamExt, stream};
use serde_json::{Value, json};

use crate::{ADDRESS, Args, Process};

pub(crate) struct Cluster {
    pub(crate) gateway: Process,
    _server: Process,
    client: kube::Client,
}

impl Cluster {
    pub(crate) async fn start(
        args: &Args,
        dir: &Path,
        certificate: &str,
        key: &str,
    ) -> anyhow::Result<Self> {
        let skiff = |words: &[&str], path: &Path| {
            let mut command = Command::new(args.binaries.join("skiff"));
            command.args(words).arg(path).env("SKIFF_LOG", "error");
            command
        };
        let mut server =
            skiff(&["server", "--node-ip", "127.0.0.1", "--data-dir"], &dir.join("data"));
        let mut server = Process::start(server.stdout(Stdio::piped()))?;
        BufReader::new(
            server
                .0
                .stdout
                .as_mut()
                .context("cannot read the standard output of `skiff server`")?,
        )
        .read_line(&mut String::new())?;
        let kubeconfig = dir.join("data/admin.kubeconfig");
        let mut gateway = skiff(&["gateway", "--address", ADDRESS, "--kubeconfig"], &kubeconfig);
        gateway.args(args.no_access_log.then_some("--no-access-log"));
        gateway.stdout(std::fs::File::create(dir.join("skiff.log"))?);
        let gateway = Process::start(&mut gateway)?;
        let mut config = kube::Config::from_custom_kubeconfig(
            kube::config::Kubeconfig::read_from(kubeconfig)?,
            &Default::default(),
        )
        .await?;
        config.proxy_url = None;
        let cluster = Self { gateway, _server: server, client: config.try_into()? };
        let secret = json!({"kind": "Secret", "type": "kubernetes.io/tls", "stringData": {"tls.crt": certificate, "tls.key": key}});
        cluster.server_side_apply("v1", "secrets", "tls", secret).await?;
        let service = json!({"kind": "Service", "spec": {"ports": [{"name": "http", "port": 80}]}});
        cluster.server_side_apply("v1", "services", "app", service).await?;
        Ok(cluster)
    }

    /// Points the Service `app` at the backend that listens on `port`.
    pub(crate) async fn set_backend_port(&self, port: u16) -> anyhow::Result<()> {
        let slice = json!({
            "kind": "EndpointSlice",
            "metadata": {"labels": {"kubernetes.io/service-name": "app"}},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": port}],
            "endpoints": [{"addresses": [ADDRESS]}],
        });
        self.server_side_apply("discovery.k8s.io/v1", "endpointslices", "app", slice).await
    }

    /// Creates an Ingress for each route number. The Ingress of route 0 also specifies the wildcard
    /// certificate for all routes.
    pub(crate) async fn add_routes(&self, routes: Range<usize>) -> anyhow::Result<()> {
        let add = |route| async move {
            let backend = json!({"service": {"name": "app", "port": {"number": 80}}});
            let paths = json!([{"path": "/app", "pathType": "Prefix", "backend": backend}]);
            let mut ingress = json!({
                "kind": "Ingress",
                "metadata": {"annotations": {"nginx.ingress.kubernetes.io/ssl-redirect": "false"}},
                "spec": {"rules": [{"host": format!("r{route}.bench.test"), "http": {"paths": paths}}]},
            });
            if route == 0 {
                ingress["spec"]["tls"] = json!([{"hosts": ["*.bench.test"], "secretName": "tls"}]);
            }
            self.server_side_apply(
                "networking.k8s.io/v1",
                "ingresses",
                &format!("r{route}"),
                ingress,
            )
            .await
        };
        stream::iter(routes).map(add).buffer_unordered(32).try_collect().await
    }

    async fn server_side_apply(
        &self,
        version: &str,
        plural: &str,
        name: &str,
        mut object: Value,
    ) -> anyhow::Result<()> {
        object["apiVersion"] = version.into();
        object["metadata"]["name"] = name.into();
        let root = if version == "v1" { "api" } else { "apis" };
        let request = http::Request::patch(format!(
            "/{root}/{version}/namespaces/default/{plural}/{name}?fieldManager=bench"
        ))
        .header("content-type", "application/apply-patch+yaml");
        self.client.request_text(request.body(serde_json::to_vec(&object)?)?).await?;
        Ok(())
    }
}
