//! `describe`: prints the details of objects in a readable form, together with their Events.
//!
//! The description of one object is called a page. Each common kind has its own page, which shows
//! the important fields of the decoded object in kubectl's layout. For all other kinds, and for an
//! object that cannot be decoded, the module `generic` prints every field of the JSON. The modules
//! `page` and `format` lay out the text, and `related` reads the other objects that a page
//! mentions.

mod format;
mod page;
mod related;

mod autoscaler;
mod cluster;
mod container;
mod generic;
mod network;
mod network_policy;
mod node;
mod pod;
mod pod_spec;
mod storage;
mod volume;
mod workload;

#[cfg(test)]
mod tests;

use clap::Args;
use serde_json::Value;
use skiff_codec::decode;

use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors::{Failures, is_not_found};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, FoundObject};
use crate::skiffctl::shared::write::remove_field;
pub(crate) use cluster::policy_rule_rows;
pub(crate) use format::bracketed;
use page::{Page, put};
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
        print!("{}", describe_object(session, found, &args).await);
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

/// Returns the description of one object.
async fn describe_object(session: &Session, found: &FoundObject, args: &DescribeArgs) -> String {
    let mut page = Page::default();
    let related = RelatedObjects { session, found };
    if write_page_of_kind(&mut page, &related).await.is_err() {
        let mut object = found.object.clone();
        // The generic page shows every field, but `describe` must not show the values of a Secret.
        if found.kind.kind == "Secret" {
            remove_field(&mut object, "data");
        }
        generic::describe_any_object(&mut page, &object);
    }
    if args.show_events && !KINDS_WITHOUT_EVENTS.contains(&found.kind.kind.as_str()) {
        page.write_events(related.list_events().await.as_deref());
    }
    page.finish()
}

/// Writes the page for the object's kind. If the object cannot be decoded, writes nothing and
/// returns an error.
async fn write_page_of_kind(
    page: &mut Page,
    related: &RelatedObjects<'_>,
) -> serde_json::Result<()> {
    let kind = &related.found.kind;
    // A decoder accepts only the `apiVersion` and the `kind` of its own type. Without these fields,
    // it also reads an object in another API version, such as `autoscaling/v1`, and keeps the
    // fields that both versions share. In the same way, a ClusterRole is read as a Role.
    let mut object = related.found.object.clone();
    remove_field(&mut object, "apiVersion");
    remove_field(&mut object, "kind");
    match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "Pod") => pod::describe_pod(page, decode(&object)?),
        ("", "Node") => node::describe_node(page, decode(&object)?, related).await,
        ("", "Service") => network::describe_service(page, decode(&object)?, related).await,
        ("", "Endpoints") => network::describe_endpoints(page, decode(&object)?),
        ("networking.k8s.io", "Ingress") => {
            network::describe_ingress(page, decode(&object)?, related).await;
        }
        ("networking.k8s.io", "NetworkPolicy") => {
            network_policy::describe_network_policy(page, decode(&object)?);
        }
        ("apps", "Deployment") => {
            workload::describe_deployment(page, decode(&object)?, related).await;
        }
        ("apps", "ReplicaSet") => {
            workload::describe_replica_set(page, decode(&object)?, related).await;
        }
        ("", "ReplicationController") => {
            let replica_set = workload::into_replica_set(decode(&object)?);
            workload::describe_replica_set(page, replica_set, related).await;
        }
        ("apps", "StatefulSet") => {
            workload::describe_stateful_set(page, decode(&object)?, related).await;
        }
        ("apps", "DaemonSet") => {
            workload::describe_daemon_set(page, decode(&object)?, related).await;
        }
        ("batch", "Job") => workload::describe_job(page, decode(&object)?),
        ("batch", "CronJob") => workload::describe_cron_job(page, decode(&object)?),
        ("autoscaling", "HorizontalPodAutoscaler") => {
            autoscaler::describe_autoscaler(page, decode(&object)?);
        }
        ("policy", "PodDisruptionBudget") => {
            workload::describe_disruption_budget(page, decode(&object)?);
        }
        ("", "PersistentVolumeClaim") => {
            storage::describe_claim(page, decode(&object)?, related).await;
        }
        ("", "PersistentVolume") => storage::describe_persistent_volume(page, decode(&object)?),
        ("storage.k8s.io", "StorageClass") => {
            storage::describe_storage_class(page, decode(&object)?);
        }
        ("", "ConfigMap") => cluster::describe_config_map(page, decode(&object)?),
        ("", "Secret") => cluster::describe_secret(page, decode(&object)?),
        ("", "Namespace") => cluster::describe_namespace(page, decode(&object)?, related).await,
        ("", "ServiceAccount") => {
            cluster::describe_service_account(page, decode(&object)?, related).await;
        }
        ("", "ResourceQuota") => cluster::describe_quota(page, decode(&object)?),
        ("", "LimitRange") => cluster::describe_limit_range(page, decode(&object)?),
        ("rbac.authorization.k8s.io", "Role" | "ClusterRole") => {
            cluster::describe_role(page, decode(&object)?);
        }
        ("rbac.authorization.k8s.io", "RoleBinding" | "ClusterRoleBinding") => {
            cluster::describe_role_binding(page, decode(&object)?);
        }
        _ => generic::describe_any_object(page, &related.found.object),
    }
    Ok(())
}

/// Formats a pod template in the style of `skiffctl describe`. The text covers only the template,
/// not the Deployment or other workload that it belongs to.
pub(crate) fn describe_pod_template(template: &Value) -> String {
    let mut page = Page::default();
    match decode(template) {
        Ok(template) => pod_spec::write_pod_template(&mut page, template),
        // The server does not validate the template in a ControllerRevision.
        Err(_) => {
            put!(page, 0, "Pod Template:");
            generic::write_fields(&mut page, 1, template, ".spec.template");
        }
    }
    page.finish()
}
