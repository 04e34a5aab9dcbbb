//! Finds the access policies that the mesh does not enforce, the pods that will join the mesh
//! because of Istio's labels, and the Gateways and routes that will reject requests.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Namespace, Pod, PodTemplateSpec, Service};
use kube::api::ListParams;
use kube::{Client, ResourceExt as _};
use serde_json::Value;
use skiff_api::mesh::coverage::NamespaceContents;
use skiff_api::mesh::policy::{AccessPolicy, PolicyKind};
use skiff_api::mesh::{self, MemberSelector, Membership};
use skiff_api::{meta, pod};
use skiff_client::Api;

use crate::skiff::commands::check::finding::Finding;
use crate::skiff::commands::check::list_all_objects;

pub(super) async fn findings(client: &Client) -> anyhow::Result<Vec<Finding>> {
    let cluster = Cluster::read(client).await?;
    let mut findings = cluster.joining_through_istio();
    findings.extend(cluster.unenforced_policies());
    findings.extend(cluster.refused_workloads());

    let closed = skiff_gateway_control::closed_objects(async |group, versions, plural| {
        list_if_served(client, group, &versions, plural).await
    });
    findings
        .extend(closed.await?.into_iter().map(|(object, text)| Finding::with_fix(object, &text)));
    Ok(findings)
}

/// The API group, resource and kind of each workload, and the place of its pod template.
const WORKLOADS: [(&str, &str, &str, &str); 5] = [
    ("apps", "deployments", "Deployment", "/spec/template"),
    ("apps", "statefulsets", "StatefulSet", "/spec/template"),
    ("apps", "daemonsets", "DaemonSet", "/spec/template"),
    ("batch", "jobs", "Job", "/spec/template"),
    ("batch", "cronjobs", "CronJob", "/spec/jobTemplate/spec/template"),
];

/// The objects that decide which pods the mesh protects.
#[derive(Default)]
struct Cluster {
    /// The contents of each namespace, as this release of Skiff sees them.
    namespaces: BTreeMap<String, NamespaceContents>,
    policies: Vec<AccessPolicy>,
    /// The kind of each workload, and a pod made from its template, with the workload's name.
    future_pods: Vec<(&'static str, Pod)>,
    /// Whether Istio's labels already select members, because the masters have been upgraded.
    obeys_istio_already: bool,
}

impl Cluster {
    async fn read(client: &Client) -> anyhow::Result<Self> {
        let (key, value) = mesh::ISTIO_LABEL;
        let definitions = Api::<Value>::of_resource(
            client.clone(),
            "apiextensions.k8s.io",
            "v1",
            "customresourcedefinitions",
            "",
        );
        let translated =
            definitions.list(&ListParams::default().labels(&format!("{key}={value}"))).await?;

        let mut cluster = Self::default();
        for kind in PolicyKind::ALL {
            let is_translated = |name| translated.iter().any(|crd| meta::name(crd) == name);
            if kind.istio_definition().as_deref().is_none_or(is_translated) {
                let objects =
                    list_if_served(client, kind.group(), kind.versions(), kind.plural()).await?;
                cluster
                    .policies
                    .extend(objects.iter().filter_map(|object| AccessPolicy::of(kind, object)));
            }
        }
        if cluster.policies.is_empty() && translated.is_empty() {
            return Ok(cluster);
        }

        for namespace in list_all_objects::<Namespace>(client).await? {
            let name = namespace.name_any();
            cluster.obeys_istio_already |=
                name == mesh::NAMESPACE && mesh::translates_istio(&namespace.metadata);
            let members = MemberSelector::of(&namespace.metadata);
            cluster.contents_of(name).members = members.obeying_istio(!translated.is_empty());
        }
        for pod in list_all_objects::<Pod>(client).await? {
            cluster.contents_of(pod.namespace().unwrap_or_default()).pods.push(Arc::new(pod));
        }
        for service in list_all_objects::<Service>(client).await? {
            cluster
                .contents_of(service.namespace().unwrap_or_default())
                .services
                .push(Arc::new(service));
        }
        for (group, plural, kind, path) in WORKLOADS {
            for workload in list_if_served(client, group, &["v1"], plural).await? {
                if workload.pointer("/status/completionTime").is_some_and(Value::is_string) {
                    continue;
                }
                let template = workload.pointer(path).unwrap_or(&Value::Null);
                let template: PodTemplateSpec = skiff_codec::decode(template)?;
                let namespace = meta::namespace(&workload).to_owned();
                if group == "apps" {
                    cluster.contents_of(namespace.clone()).templates.push(template.clone());
                }
                let mut metadata = template.metadata.unwrap_or_default();
                metadata.name = Some(meta::name(&workload).to_owned());
                metadata.namespace = Some(namespace);
                cluster
                    .future_pods
                    .push((kind, Pod { metadata, spec: template.spec, status: None }));
            }
        }
        let is_mesh_used = cluster.namespaces.values().any(|namespace| {
            namespace.members.default_membership() == Membership::Wanted
                || namespace.pods.iter().any(|pod| namespace.members.is_wanted(pod))
        });
        cluster.contents_of(mesh::ISTIO_ROOT_NAMESPACE.to_owned()).is_mesh_used = is_mesh_used;
        Ok(cluster)
    }

    fn contents_of(&mut self, namespace: String) -> &mut NamespaceContents {
        self.namespaces.entry(namespace).or_default()
    }

    /// Lists the namespaces that Istio's labels will bring into the mesh, and the pods of other
    /// namespaces that will join by their own labels.
    fn joining_through_istio(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        if self.obeys_istio_already {
            return findings;
        }
        let mut warn = |subject, way_out: &str| {
            let message =
                "will join the mesh because of Istio's labels, so its policies will apply";
            let fix = format!("check that the policies admit all clients, or {way_out}");
            findings.push(Finding::warning(subject, message, fix));
        };
        for (name, namespace) in &self.namespaces {
            let before = namespace.members.obeying_istio(false);
            if namespace.members.default_membership() == Membership::Wanted
                && before.default_membership() != Membership::Wanted
            {
                warn(format!("namespace {name}"), &format!("run `skiffctl mesh disable {name}`"));
                continue;
            }
            for pod in namespace.pods.iter().filter(|pod| !pod::is_terminal(pod)) {
                if namespace.members.is_wanted(pod) && !before.is_wanted(pod) {
                    let way_out =
                        format!("give the pod the label {}={}", mesh::LABEL, mesh::DISABLED);
                    warn(format!("pod {name}/{}", pod.name_any()), &way_out);
                }
            }
        }
        findings
    }

    fn unenforced_policies(&self) -> impl Iterator<Item = Finding> {
        self.policies.iter().filter_map(|policy| {
            let gap = policy.check(self.namespaces.get(policy.namespace())?).err()?;
            Some(Finding::with_fix(policy.to_string(), &format!("is not enforced, because {gap}")))
        })
    }

    /// Lists the workloads whose next pods the API server will refuse, because an enforced policy
    /// selects these pods and they would be outside the mesh.
    fn refused_workloads(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        for policy in &self.policies {
            let name = policy.namespace();
            let Some(namespace) = self.namespaces.get(name) else { continue };
            if policy.check(namespace).is_err() {
                continue;
            }
            for (kind, pod) in &self.future_pods {
                if pod.metadata.namespace.as_deref() == Some(name)
                    && let Err(gap) = policy.check_pod(namespace, pod)
                {
                    let text = format!("cannot create pods, because {policy} applies and {gap}");
                    findings.push(Finding::with_fix(
                        format!("{kind} {name}/{}", pod.name_any()),
                        &text,
                    ));
                }
            }
        }
        findings
    }
}

/// Lists the objects of a resource in the first version that is served. If its CRD is not
/// installed, the list is empty.
async fn list_if_served(
    client: &Client,
    group: &str,
    versions: &[&str],
    plural: &str,
) -> kube::Result<Vec<Value>> {
    let api =
        |version: &&str| Api::<Value>::of_resource(client.clone(), group, version, plural, "");
    let apis = Vec::from_iter(versions.iter().map(api));
    Api::list_any_version(apis).await
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn joining_pods_and_ignored_policies_are_listed_with_their_fix() {
        let mut cluster = Cluster::default();
        for (name, of_namespace, of_pod) in [
            ("injected", json!({"istio-injection": "enabled"}), json!({})),
            (
                "meshed",
                json!({"istio-injection": "enabled", mesh::LABEL: mesh::ENABLED}),
                json!({}),
            ),
            ("plain", json!({}), json!({})),
            ("single", json!({}), json!({"sidecar.istio.io/inject": "true"})),
        ] {
            let spec = json!({"containers": [], "serviceAccountName": "default"});
            let pod = json!({"metadata": {"name": "db", "labels": of_pod}, "spec": spec});
            let members = MemberSelector::of(&from_value(json!({"labels": of_namespace})).unwrap());
            let contents = cluster.contents_of(name.to_owned());
            contents.members = members.obeying_istio(true);
            contents.pods.push(Arc::new(from_value(pod).unwrap()));
            let policy = json!({"metadata": {"namespace": name, "name": "p"}, "spec": {}});
            cluster.policies.extend(AccessPolicy::of(PolicyKind::AuthorizationPolicy, &policy));
        }

        let joining = cluster.joining_through_istio().into_iter().map(|finding| finding.subject);
        assert_eq!(Vec::from_iter(joining), ["namespace injected", "pod single/db"]);
        let expected = Finding::warning(
            "AuthorizationPolicy plain/p",
            "is not enforced, because pod db is not in the mesh",
            "run `skiffctl mesh enable plain`",
        );
        assert_eq!(Vec::from_iter(cluster.unenforced_policies()), [expected]);

        for name in ["injected", "meshed", "plain", "single"] {
            let pod = json!({"metadata": {"namespace": name, "name": "backup"}});
            cluster.future_pods.push(("CronJob", from_value(pod).unwrap()));
        }
        let refused = cluster.refused_workloads().into_iter().map(|finding| finding.subject);
        assert_eq!(Vec::from_iter(refused), ["CronJob single/backup"]);
    }
}
