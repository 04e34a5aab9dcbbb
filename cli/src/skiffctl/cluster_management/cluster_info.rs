//! The `cluster-info` command shows the addresses of the control plane and of the cluster's
//! Services. `cluster-info dump` collects objects and logs for a problem report.

use std::path::PathBuf;

use anyhow::Context;
use clap::{Args, Subcommand};
use serde_json::Value;
use skiff_api::untyped::{Place as _, items};
use skiff_util::console::{Style, print_styled};

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::output::{hide_managed_fields, json_text};
use crate::skiffctl::shared::target;

/// The command-line arguments of `skiffctl cluster-info`, which shows the addresses of the control
/// plane and of the cluster's Services.
#[derive(Debug, Args)]
pub(crate) struct ClusterInfoArgs {
    #[command(subcommand)]
    action: Option<ClusterInfoSubcommand>,
}

#[derive(Debug, Subcommand)]
enum ClusterInfoSubcommand {
    /// Print or save objects and logs to include in a problem report
    Dump {
        /// Write files into this directory instead of printing to standard output
        #[arg(long, value_name = "DIR")]
        output_directory: Option<PathBuf>,
        /// Namespaces to include [default: the current namespace and kube-system]
        #[arg(long, value_delimiter = ',')]
        namespaces: Vec<String>,
        /// Include all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
}

pub(crate) async fn run(session: &Session, args: ClusterInfoArgs) -> anyhow::Result<()> {
    if let Some(ClusterInfoSubcommand::Dump { output_directory, namespaces, all_namespaces }) =
        args.action
    {
        return dump_objects_and_logs(session, output_directory, namespaces, all_namespaces).await;
    }
    let server = session.server_url()?.to_string();
    let server = server.trim_end_matches('/');
    let services = session
        .get("/api/v1/namespaces/kube-system/services?labelSelector=kubernetes.io/cluster-service%3Dtrue")
        .await?;
    let show = |name: &str, url: &str| {
        print_styled(&[
            (Style::Green, name),
            (Style::Plain, " is running at "),
            (Style::Yellow, url),
        ])
    };
    show("Kubernetes control plane", server)?;
    for service in target::into_list_items(services) {
        let name = service["metadata"]["name"].as_str().unwrap_or_default();
        let title = service["metadata"]["labels"]["kubernetes.io/name"].as_str().unwrap_or(name);
        let port = match service["spec"]["ports"][0]["name"].as_str() {
            Some(port) => format!(":{port}"),
            None => String::new(),
        };
        show(
            title,
            &format!("{server}/api/v1/namespaces/kube-system/services/{name}{port}/proxy"),
        )?;
    }
    println!("\nTo further debug and diagnose cluster problems, use 'skiffctl cluster-info dump'.");
    Ok(())
}

/// Writes the objects and container logs that help to diagnose a problem. Secrets are left out.
async fn dump_objects_and_logs(
    session: &Session,
    directory: Option<PathBuf>,
    mut namespaces: Vec<String>,
    all_namespaces: bool,
) -> anyhow::Result<()> {
    const KINDS: [&str; 8] = [
        "events.v1",
        "replicationcontrollers",
        "services",
        "daemonsets.apps",
        "deployments.apps",
        "replicasets.apps",
        "statefulsets.apps",
        "pods",
    ];
    let write = |name: String, text: &str| -> anyhow::Result<()> {
        let Some(directory) = &directory else {
            println!("==== START {name} ====\n{text}\n==== END {name} ====");
            return Ok(());
        };
        let path = directory.join(name);
        if let Some(parent) = path.parent() {
            std::fs::create_dir_all(parent)?;
        }
        std::fs::write(&path, text).with_context(|| format!("cannot write {}", path.display()))
    };
    let render_list = |mut list: Value| {
        list.place(&["items"]).as_array_mut().into_iter().flatten().for_each(hide_managed_fields);
        json_text(list)
    };
    if all_namespaces {
        let listed = target::into_list_items(session.get("/api/v1/namespaces").await?);
        namespaces = listed
            .iter()
            .filter_map(|namespace| namespace["metadata"]["name"].as_str().map(str::to_owned))
            .collect();
    } else if namespaces.is_empty() {
        namespaces = vec!["kube-system".into(), session.namespace.clone()];
    }
    write("nodes.json".into(), &render_list(session.get("/api/v1/nodes").await?)?)?;
    let kinds = session.kinds().await?;
    for namespace in &namespaces {
        for resource in KINDS {
            let kind = kinds.find(resource)?;
            let list = session.get(&kind.path(Some(namespace))).await?;
            if resource == "pods" {
                for pod in items(&list["items"]) {
                    let name = pod["metadata"]["name"].as_str().unwrap_or_default();
                    for container in items(&pod["spec"]["containers"]) {
                        let container = container["name"].as_str().unwrap_or_default();
                        let path = format!(
                            "{}/log?container={container}",
                            kind.object_path(namespace, name)
                        );
                        let log = session
                            .send_raw_request(http::Request::get(path).body(Vec::new())?)
                            .await;
                        // If the log cannot be read, for example because the container never ran,
                        // write the error in place of the log.
                        let log = log.unwrap_or_else(|error| format!("{error:#}\n").into_bytes());
                        write(
                            format!("{namespace}/{name}/{container}.log"),
                            &String::from_utf8_lossy(&log),
                        )?;
                    }
                }
            }
            write(format!("{namespace}/{}.json", kind.plural), &render_list(list)?)?;
        }
    }
    if let Some(directory) = &directory {
        println!("Cluster info dumped to {}", directory.display());
    }
    Ok(())
}
