//! `describe`: prints the details of objects in a readable form, together with their Events.
//!
//! The description of one object is called a page. Each common kind has its own page, which shows
//! the important fields in kubectl's layout. For all other kinds, the module `generic` prints every
//! field. The module `page` formats the text, and `related` reads the other objects that a page
//! mentions.

mod cluster;
mod generic;
mod network;
mod network_policy;
mod node;
mod page;
mod pod;
mod pod_spec;
mod related;
mod storage;
mod workload;

use clap::Args;
use serde_json::Value;
use skiff_api::untyped::items;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::{Failures, is_not_found};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject};
pub(crate) use cluster::policy_rule_rows;
use page::Page;
use related::RelatedObjects;

/// The kinds whose descriptions have no Events section, because no component records Events for
/// them.
const KINDS_WITHOUT_EVENTS: [&str; 9] = [
    "NetworkPolicy",
    "Secret",
    "Role",
    "ClusterRole",
    "RoleBinding",
    "ClusterRoleBinding",
    "ResourceQuota",
    "LimitRange",
    "Namespace",
];

/// The arguments of `skiffctl describe`.
#[derive(Debug, Args)]
pub(crate) struct DescribeArgs {
    /// The objects, as TYPE [NAME…] or TYPE/NAME…; a prefix of a name is enough
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    /// Show the events of each object
    #[arg(long, default_value = "true", action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true", require_equals = true, hide = true)]
    show_events: bool,
    /// This flag is ignored, because each list is read in a single request
    #[arg(long, hide = true)]
    chunk_size: Option<i64>,
}

pub(crate) async fn run(session: &Session, args: DescribeArgs) -> anyhow::Result<()> {
    let mut failures = Failures::default();
    let found = find_objects_to_describe(session, &args, &mut failures).await?;
    if found.is_empty() {
        let scope = if args.select.all_namespaces() {
            String::new()
        } else {
            format!(" in {} namespace.", session.namespace)
        };
        failures.into_result()?;
        eprintln!("No resources found{scope}");
        return Ok(());
    }
    for (index, found) in found.iter().enumerate() {
        if index > 0 {
            println!("\n");
        }
        let mut page = Page::default();
        let related = RelatedObjects { session, found };
        describe_by_kind(&mut page, &related).await;
        if args.show_events && !KINDS_WITHOUT_EVENTS.contains(&found.kind.kind.as_str()) {
            page.write_events(&related.list_events().await);
        }
        print!("{}", page.finish());
    }
    failures.into_result()
}

async fn find_objects_to_describe(
    session: &Session,
    args: &DescribeArgs,
    failures: &mut Failures,
) -> anyhow::Result<Vec<FoundObject>> {
    let select = args.select.select_all_if_no_name_given().match_selector_against_manifests();
    let mut found = Vec::new();
    for target::Target { kind, namespace, name } in select.targets(session, &args.targets).await? {
        let Some(name) = name else {
            found.extend(
                target::list_objects_matching_selectors(session, &kind, &namespace, &select)
                    .await?,
            );
            continue;
        };
        match session.get(&kind.object_path(&namespace, &name)).await {
            Ok(object) => found.push(FoundObject { kind, namespace, object }),
            // No object has exactly this name, so look for objects whose names begin with it.
            Err(error) if is_not_found(&error) && !select.has_files() => {
                let mut all =
                    target::list_objects_matching_selectors(session, &kind, &namespace, &select)
                        .await?;
                all.retain(|found| found.name().starts_with(&name));
                if all.is_empty() {
                    failures.add(error);
                }
                found.extend(all);
            }
            Err(error) => failures.add(error),
        }
    }
    Ok(found)
}

/// Writes the description of an object, with the page for the object's kind.
async fn describe_by_kind(page: &mut Page, related: &RelatedObjects<'_>) {
    let FoundObject { kind, object, .. } = related.found;
    match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "Pod") => pod::describe_pod(page, object),
        ("", "Node") => node::describe_node(page, object, related).await,
        ("", "Service") => network::describe_service(page, object, related).await,
        ("", "Endpoints") => network::describe_endpoints(page, object),
        ("networking.k8s.io", "Ingress") => network::describe_ingress(page, object, related).await,
        ("networking.k8s.io", "NetworkPolicy") => {
            network_policy::describe_network_policy(page, object)
        }
        ("apps", "Deployment") => workload::describe_deployment(page, object, related).await,
        ("apps", "ReplicaSet") | ("", "ReplicationController") => {
            workload::describe_replica_set(page, object, related).await;
        }
        ("apps", "StatefulSet") => workload::describe_stateful_set(page, object, related).await,
        ("apps", "DaemonSet") => workload::describe_daemon_set(page, object, related).await,
        ("batch", "Job") => workload::describe_job(page, object),
        ("batch", "CronJob") => workload::describe_cron_job(page, object),
        ("autoscaling", "HorizontalPodAutoscaler") => workload::describe_autoscaler(page, object),
        ("policy", "PodDisruptionBudget") => workload::describe_disruption_budget(page, object),
        ("", "PersistentVolumeClaim") => storage::describe_claim(page, object, related).await,
        ("", "PersistentVolume") => storage::describe_persistent_volume(page, object),
        ("storage.k8s.io", "StorageClass") => storage::describe_storage_class(page, object),
        ("", "ConfigMap") => cluster::describe_config_map(page, object),
        ("", "Secret") => cluster::describe_secret(page, object),
        ("", "Namespace") => cluster::describe_namespace(page, object, related).await,
        ("", "ServiceAccount") => cluster::describe_service_account(page, object, related).await,
        ("", "ResourceQuota") => cluster::describe_quota(page, object),
        ("", "LimitRange") => cluster::describe_limit_range(page, object),
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => {
            cluster::describe_role(page, object)
        }
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => {
            cluster::describe_role_binding(page, object);
        }
        _ => generic::describe_any_object(page, object),
    }
}

/// Returns the spec of the pod's container with this name, or null if there is no such container.
pub(crate) fn find_container_spec<'a>(pod: &'a Value, name: &str) -> &'a Value {
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    let mut containers = lists.iter().flat_map(|field| items(&pod["spec"][*field]));
    containers.find(|container| container["name"] == *name).unwrap_or(&Value::Null)
}

/// Formats a pod template in the style of `skiffctl describe`. The text covers only the template,
/// not the Deployment or other workload that it belongs to.
pub(crate) fn describe_pod_template(template: &Value) -> String {
    let mut page = Page::default();
    pod_spec::write_pod_template(&mut page, template);
    page.finish()
}
