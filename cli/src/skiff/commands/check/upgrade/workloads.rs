//! Finds the pods, volumes and accounts to which this release applies a restriction that 0.1.6
//! ignores.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{
    Namespace, PersistentVolume, Pod, PodTemplateSpec, ReplicationController, ResourceQuota,
    Service, ServiceAccount,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::api::{apps::v1 as apps, batch::v1 as batch};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::ListParams;
use kube::{Client, Resource, ResourceExt as _};
use serde::de::DeserializeOwned;
use skiff_api::account::{self, NO_EXTERNAL_IPS, NO_INLINE_NFS};
use skiff_api::namespace::unsupported_restrictions;
use skiff_api::pod::confinement::{self, Profile};
use skiff_api::pod::{self, mountable_secrets};
use skiff_api::volume::{LOCAL_PROVISIONER, class_of_volume};
use skiff_api::{meta, mount_options};
use skiff_client::Api;
use skiff_util::files::progress::size;

use super::stage::Stage;
use crate::claim_usage::{self, ClaimUsage};
use crate::skiff::commands::check::finding::Finding;

pub(super) async fn findings(client: &Client, stage: Stage) -> anyhow::Result<Vec<Finding>> {
    let namespaces = list::<Namespace>(client).await?;
    let accounts = namespaces.iter().filter(|namespace| account::is_account(&namespace.metadata));
    let accounts = BTreeSet::from_iter(accounts.map(Namespace::name_any));
    let service_accounts = list(client).await?;
    let classes = list(client).await?;

    let mut findings = Vec::from_iter(namespaces.iter().flat_map(check_namespace));
    for (subject, pod) in list_pods_and_templates(client).await? {
        if stage == Stage::BeforeUpgrade {
            findings.extend(check_confinement(&subject, &pod));
        }
        findings.extend(check_secrets(&subject, &pod, &service_accounts));
        findings.extend(check_nfs(&subject, &pod, &accounts));
    }
    let services = list(client).await?;
    findings.extend(services.iter().filter_map(|service| check_service(service, &accounts)));
    findings.extend(classes.iter().filter_map(check_class));
    let volumes = list::<PersistentVolume>(client).await?;
    findings.extend(volumes.iter().flat_map(|volume| check_volume(volume, &classes, stage)));
    if stage == Stage::BeforeUpgrade {
        findings.extend(list(client).await?.iter().filter_map(check_quota));
        let claims = claim_usage::measure(client, &accounts).await?;
        findings.extend(claims.iter().filter_map(check_claim));
    }
    Ok(findings)
}

async fn list<K>(client: &Client) -> kube::Result<Vec<K>>
where
    K: Resource<DynamicType = ()> + DeserializeOwned,
{
    Api::all(client.clone()).list(&ListParams::default()).await
}

/// Names an object, as in `deployment shop/web`.
fn subject<K: Resource<DynamicType = ()>>(object: &K) -> String {
    let kind = K::kind(&()).to_lowercase();
    match object.namespace() {
        Some(namespace) => format!("{kind} {namespace}/{}", object.name_any()),
        None => format!("{kind} {}", object.name_any()),
    }
}

/// Returns the pod that each workload would create, and each pod without such a workload. So a
/// finding names the object that the user must edit, even if it has no pod at the moment.
async fn list_pods_and_templates(client: &Client) -> kube::Result<Vec<(String, Pod)>> {
    let mut pods = [
        templates(client, |workload: apps::Deployment| Some(workload.spec?.template)).await?,
        templates(client, |workload: apps::StatefulSet| Some(workload.spec?.template)).await?,
        templates(client, |workload: apps::DaemonSet| Some(workload.spec?.template)).await?,
        templates(client, |workload: apps::ReplicaSet| workload.spec?.template).await?,
        templates(client, |workload: ReplicationController| workload.spec?.template).await?,
        templates(client, |workload: batch::Job| Some(workload.spec?.template)).await?,
        templates(client, |workload: batch::CronJob| {
            Some(workload.spec?.job_template.spec?.template)
        })
        .await?,
    ]
    .concat();
    let mut bare_pods = list::<Pod>(client).await?;
    bare_pods.retain(|pod| !pod::is_terminal(pod) && !is_created_by_workload(&pod.metadata));
    pods.extend(bare_pods.into_iter().map(|pod| (subject(&pod), pod)));
    Ok(pods)
}

async fn templates<K>(
    client: &Client,
    template_of: fn(K) -> Option<PodTemplateSpec>,
) -> kube::Result<Vec<(String, Pod)>>
where
    K: Resource<DynamicType = ()> + DeserializeOwned,
{
    let as_pod = |workload: K| {
        let subject = subject(&workload);
        let namespace = workload.namespace();
        let template = template_of(workload)?;
        let metadata = ObjectMeta { namespace, ..template.metadata.unwrap_or_default() };
        Some((subject, Pod { metadata, spec: template.spec, status: None }))
    };
    let workloads = list::<K>(client).await?.into_iter();
    let workloads = workloads.filter(|workload| !is_created_by_workload(workload.meta()));
    Ok(workloads.filter_map(as_pod).collect())
}

fn is_created_by_workload(object: &ObjectMeta) -> bool {
    let owners = object.owner_references.as_deref().unwrap_or_default();
    meta::controller_of(owners).is_some_and(|owner| {
        matches!(owner.api_version.as_str(), "apps/v1" | "batch/v1")
            || owner.kind == "ReplicationController"
    })
}

fn check_namespace(namespace: &Namespace) -> Vec<Finding> {
    let restrictions = unsupported_restrictions(&namespace.metadata).into_iter();
    let finding = |key, replacement| {
        let message = format!("Skiff does not enforce the annotation {key}, and refuses new ones");
        Finding::warning(subject(namespace), message, format!("remove it, and use {replacement}"))
    };
    restrictions.map(|restriction| finding(restriction.key, restriction.replacement)).collect()
}

/// Reports the profiles that only an annotation requests, and the types that need SELinux.
fn check_confinement(subject: &str, pod: &Pod) -> Vec<Finding> {
    let without_annotations = Pod { spec: pod.spec.clone(), ..Pod::default() };
    let mut findings = Vec::new();
    for container in pod::all_containers(pod) {
        let name = &container.name;
        let mut warn = |need: String, fix: &str| {
            let message = format!("container {name} starts only on a node with {need}");
            findings.push(Finding::warning(subject, message, fix));
        };
        let app_armor = confinement::app_armor_profile(pod, &container);
        if confinement::needs_app_armor(pod, &container)
            && app_armor != confinement::app_armor_profile(&without_annotations, &container)
        {
            let fix = "check that the nodes have the profile, or remove the annotation";
            warn("the AppArmor profile of its annotation".into(), fix);
        }
        let seccomp = confinement::seccomp_profile(pod, &container);
        if let Some(Profile::Localhost(file)) = seccomp
            && seccomp != confinement::seccomp_profile(&without_annotations, &container)
        {
            let fix = "put the file into seccomp/ in the nodes' data directories, or remove the \
                       annotation";
            warn(format!("the seccomp profile {file} of its annotation"), fix);
        }
        if let Some(selinux_type) = confinement::confining_selinux_type(pod, &container) {
            let fix = "run Docker with --selinux-enabled, or remove seLinuxOptions.type";
            warn(format!("SELinux, because of the type {selinux_type}"), fix);
        }
    }
    findings
}

fn check_secrets(subject: &str, pod: &Pod, accounts: &[ServiceAccount]) -> Option<Finding> {
    let spec = pod::spec(pod);
    let name = spec.service_account_name.as_deref().filter(|name| !name.is_empty());
    let account = accounts.iter().find(|account| {
        account.metadata.namespace == pod.metadata.namespace
            && account.metadata.name.as_deref() == Some(name.unwrap_or("default"))
    })?;
    let unlisted = mountable_secrets::check(account, spec).err()?;
    Some(Finding::warning(subject, format!("new pods are refused: {unlisted}"), unlisted.advice()))
}

fn check_nfs(subject: &str, pod: &Pod, accounts: &BTreeSet<String>) -> Option<Finding> {
    let volume = account::inline_nfs_volume(pod::spec(pod))?;
    let message = format!("volume {volume} is not mounted again, and new pods are refused");
    accounts.contains(&pod.namespace()?).then(|| Finding::warning(subject, message, NO_INLINE_NFS))
}

fn check_service(service: &Service, accounts: &BTreeSet<String>) -> Option<Finding> {
    let addresses = account::external_ips(service);
    let message = format!("the Service gets no connections at {}", addresses.join(", "));
    let is_affected = !addresses.is_empty() && accounts.contains(&service.namespace()?);
    is_affected.then(|| Finding::warning(subject(service), message, NO_EXTERNAL_IPS))
}

fn check_quota(quota: &ResourceQuota) -> Option<Finding> {
    let spec = quota.spec.as_ref()?;
    let selectors =
        spec.scope_selector.iter().flat_map(|selector| selector.match_expressions.iter().flatten());
    let mut scopes =
        spec.scopes.iter().flatten().chain(selectors.map(|expression| &expression.scope_name));
    let message = "the scope VolumeAttributesClass is enforced, so new claims may be refused";
    let fix = "check that the limits leave room for the namespace's claims";
    let is_affected = scopes.any(|scope| scope == "VolumeAttributesClass");
    is_affected.then(|| Finding::warning(subject(quota), message, fix))
}

fn check_class(class: &StorageClass) -> Option<Finding> {
    let options =
        class.mount_options.as_ref().filter(|_| class.provisioner == LOCAL_PROVISIONER)?;
    let option = mount_options::unsupported_for_directory(options)?;
    let message = format!("new claims get no volume, because of the mount option {option}");
    Some(Finding::warning(subject(class), message, "remove the option from mountOptions"))
}

fn check_volume(volume: &PersistentVolume, classes: &[StorageClass], stage: Stage) -> Vec<Finding> {
    let Some(spec) = &volume.spec else { return Vec::new() };
    let options = mount_options::of_volume(volume);
    let mut findings = Vec::new();
    let mut warn = |message: String, fix: &str| {
        findings.push(Finding::warning(subject(volume), message, fix));
    };
    let is_before_upgrade = stage == Stage::BeforeUpgrade;
    if is_before_upgrade && volume.annotations().contains_key(mount_options::ANNOTATION) {
        let message = format!("the annotation {} takes effect", mount_options::ANNOTATION);
        warn(message, "move the options that you need to mountOptions, and remove the annotation");
    }

    // Only the node knows whether a `local` volume is a disk, but disks are usually in `/dev`.
    let is_local_directory =
        spec.local.as_ref().is_some_and(|local| !local.path.starts_with("/dev/"));
    let is_directory = is_local_directory || spec.host_path.is_some();
    let restrictions = restricting_options(&options);
    let are_new = is_before_upgrade && !restrictions.is_empty();
    if let Some(option) =
        mount_options::unsupported_for_directory(&options).filter(|_| is_directory)
    {
        let message = format!("the mount option {option} keeps pods from mounting this directory");
        warn(message, "remove the option from mountOptions");
    } else if are_new && (is_directory || skiff_api::volume::is_shared(volume)) {
        let message = format!("the mount options {restrictions} take effect on the volume's node");
        warn(message, "remove the options from mountOptions if the pods cannot work with them");
    }

    // Skiff 0.1.6 does not copy the mount options of a class to its local volumes.
    let class = classes.iter().find(|class| {
        class.provisioner == LOCAL_PROVISIONER && class.name_any() == class_of_volume(volume)
    });
    let of_class = class.and_then(|class| class.mount_options.as_deref()).unwrap_or_default();
    let missing = restricting_options(of_class);
    if options.is_empty() && !missing.is_empty() {
        let message = format!("the volume lacks the mount options {missing} of its StorageClass");
        warn(message, "add the options to the volume's mountOptions");
    }
    findings
}

/// Returns the options that the agent enforces on a directory, separated by commas.
fn restricting_options(options: &[String]) -> String {
    let read_only = mount_options::is_read_only(options).then_some(mount_options::READ_ONLY);
    let flags = mount_options::flags(options);
    Vec::from_iter(read_only.into_iter().chain(flags)).join(",")
}

fn check_claim(usage: &ClaimUsage) -> Option<Finding> {
    let capacity = account::unenforced_capacity(&usage.volume)?;
    let subject = skiff_lifecycle::backup::volumes::shown(&usage.volume);
    if usage.bytes.is_none() {
        let message = "the claim cannot be measured, so it may hold more than its capacity";
        let fix = "check that the volume's node is ready, and run skiff check again";
        return Some(Finding::warning(subject, message, fix));
    }
    let bytes = usage.bytes.filter(|bytes| *bytes > capacity)?;
    let message = format!(
        "the claim holds {} instead of {}, so its pods are evicted if it grows",
        size(bytes),
        size(capacity)
    );
    let fix = "delete files, or request more storage in the claim";
    Some(Finding::warning(subject, message, fix))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use skiff_api::volume::PROVISIONED_BY;

    use super::*;

    fn object<K: DeserializeOwned>(json: Value) -> K {
        serde_json::from_value(json).unwrap()
    }

    #[track_caller]
    fn assert_messages(findings: impl IntoIterator<Item = Finding>, expected: &[&str]) {
        let messages = Vec::from_iter(findings.into_iter().map(|finding| finding.message));
        let are_right = messages.iter().zip(expected).all(|(message, part)| message.contains(part));
        assert!(are_right && messages.len() == expected.len(), "{messages:?} is not {expected:?}");
    }

    #[test]
    fn only_confinements_that_were_ignored_are_reported() {
        let app_armor = "container.apparmor.security.beta.kubernetes.io/c";
        let field = json!({"appArmorProfile": {"type": "RuntimeDefault"}});
        let cases: [(_, _, &[&str]); 6] = [
            (json!({app_armor: "runtime/default"}), json!({}), &["AppArmor"]),
            (json!({app_armor: "runtime/default"}), field, &[]),
            (json!({app_armor: "unconfined"}), json!({}), &[]),
            (json!({confinement::POD_SECCOMP: "localhost/a.json"}), json!({}), &["a.json"]),
            (json!({confinement::POD_SECCOMP: "runtime/default"}), json!({}), &[]),
            (json!({}), json!({"seLinuxOptions": {"type": "web_t"}}), &["web_t"]),
        ];
        for (annotations, context, expected) in cases {
            let spec = json!({"containers": [{"name": "c", "securityContext": context}]});
            let pod = object(json!({"metadata": {"annotations": annotations}, "spec": spec}));
            assert_messages(check_confinement("pod", &pod), expected);
        }
    }

    #[test]
    fn only_the_objects_of_the_right_namespace_are_reported() {
        let accounts = BTreeSet::from(["ann".to_owned()]);
        let annotations = json!({mountable_secrets::ANNOTATION: "true"});
        let metadata = json!({"namespace": "ann", "name": "default", "annotations": annotations});
        let service_accounts = [object(json!({"metadata": metadata}))];
        for (namespace, expected) in [("ann", &["192.0.2.1", "nas", "key"][..]), ("shop", &[])] {
            let metadata = json!({"namespace": namespace, "name": "a"});
            let service =
                object(json!({"metadata": metadata, "spec": {"externalIPs": ["192.0.2.1"]}}));
            let volumes = json!([
                {"name": "nas", "nfs": {"server": "a", "path": "/"}},
                {"name": "b", "secret": {"secretName": "key"}},
            ]);
            let pod = object(
                json!({"metadata": metadata, "spec": {"containers": [], "volumes": volumes}}),
            );
            let findings = [
                check_service(&service, &accounts),
                check_nfs("pod", &pod, &accounts),
                check_secrets("pod", &pod, &service_accounts),
            ];
            assert_messages(findings.into_iter().flatten(), expected);
        }
    }

    #[test]
    fn mount_options_are_reported_where_they_change_something() {
        let class = json!({"metadata": {"name": "safe"}, "provisioner": LOCAL_PROVISIONER,
            "mountOptions": ["noexec", "umask=077"]});
        let classes = [object(class)];
        assert_messages(check_class(&classes[0]), &["umask=077"]);
        let cases: [(_, &[&str]); 5] = [
            (json!({"local": {"path": "/a"}, "mountOptions": ["ro", "nodev"]}), &["ro,nodev"]),
            (json!({"local": {"path": "/a"}, "mountOptions": ["noatime"]}), &[]),
            (json!({"hostPath": {"path": "/a"}, "mountOptions": ["uid=5"]}), &["uid=5"]),
            (json!({"local": {"path": "/dev/sdb"}, "mountOptions": ["uid=5", "ro"]}), &[]),
            (json!({"local": {"path": "/a"}, "storageClassName": "safe"}), &["lacks"]),
        ];
        for (spec, expected) in cases {
            let volume = object(json!({"metadata": {"name": "v"}, "spec": spec}));
            assert_messages(check_volume(&volume, &classes, Stage::BeforeUpgrade), expected);
        }
    }

    #[test]
    fn after_the_upgrade_only_mount_options_that_do_not_work_are_reported() {
        let cases: [(_, _, &[&str]); 3] = [
            (json!({}), json!(["ro"]), &[]),
            (json!({mount_options::ANNOTATION: "ro"}), json!([]), &[]),
            (json!({}), json!(["uid=5"]), &["uid=5"]),
        ];
        for (annotations, options, expected) in cases {
            let metadata = json!({"name": "v", "annotations": annotations});
            let spec = json!({"local": {"path": "/a"}, "mountOptions": options});
            let volume = object(json!({"metadata": metadata, "spec": spec}));
            assert_messages(check_volume(&volume, &[], Stage::Upgraded), expected);
        }
    }

    #[test]
    fn a_claim_is_reported_if_it_may_be_too_large() {
        let metadata = json!({"name": "v", "annotations": {PROVISIONED_BY: LOCAL_PROVISIONER}});
        let volume = json!({"metadata": metadata, "spec": {"capacity": {"storage": "5Mi"}}});
        for (bytes, expected) in [
            (Some(50 << 20), &["50.0Mi"][..]),
            (Some(5 << 20), &[]),
            (None, &["cannot be measured"]),
        ] {
            let usage =
                ClaimUsage { namespace: "ann".into(), volume: object(volume.clone()), bytes };
            assert_messages(check_claim(&usage), expected);
        }
    }
}
