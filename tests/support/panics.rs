//! Finds the panics from which a cluster has recovered. A test would not notice them otherwise.

use std::error::Error;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, LogParams};
use kube::core::Request;
use kube::{Api, Client, ResourceExt};
use skiff_api::{gateway, mesh};
use skiff_test_needs::scaled;
use skiff_util::panics::{LOG_MESSAGE, METRIC};

/// The timeout for reading the log of a gateway or mesh proxy pod. It is short, because a test may
/// have stopped the pod's node on purpose.
const LOG_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns evidence of panics: the master's panic counters that are not zero, and the log lines
/// that report a panic. The logs also cover other processes, including processes that have exited.
pub(crate) async fn find_recovered_panics(
    client: &Client,
    kubeconfig: &Path,
) -> Result<Vec<String>, Box<dyn Error>> {
    let metrics =
        client.request_text(Request::new("").get("metrics", &Default::default())?).await?;
    let counted = metrics.lines().filter(|line| line.starts_with(METRIC) && !line.ends_with(" 0"));

    let files = log_files(kubeconfig).filter_map(|file| std::fs::read(file).ok());
    let mut logs: Vec<_> = files.map(|log| String::from_utf8_lossy(&log).into_owned()).collect();
    let pods = Api::<Pod>::namespaced(client.clone(), gateway::NAMESPACE);
    let proxies = ListParams::default().labels(&format!(
        "{} in ({},{})",
        gateway::POD_LABEL,
        gateway::NAME,
        mesh::NAME
    ));
    for pod in pods.list(&proxies.fields("status.phase=Running")).await? {
        let name = pod.name_any();
        let whole = LogParams::default();
        if let Ok(Ok(log)) =
            tokio::time::timeout(scaled(LOG_TIMEOUT), pods.logs(&name, &whole)).await
        {
            logs.push(log);
        }
    }
    let logged = logs.iter().flat_map(|log| log.lines()).filter(|line| line.contains(LOG_MESSAGE));
    Ok(counted.chain(logged).map(str::to_owned).collect())
}

/// Returns the paths at which a cluster may have log files. A lab's logs are beside its kubeconfig.
/// A single machine's log is beside its data directory.
fn log_files(kubeconfig: &Path) -> impl Iterator<Item = PathBuf> {
    let beside = std::fs::read_dir(kubeconfig.with_file_name("")).into_iter().flatten().flatten();
    (beside.map(|entry| entry.path()))
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .chain([kubeconfig.with_file_name("../skiff.log")])
}
