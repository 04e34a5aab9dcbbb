//! Simulates a cluster, to check a migration from ingress-nginx to Skiff. The cluster contains the
//! user's objects as an API server would store them. These objects may refer to others that the
//! user has not supplied. The cluster contains placeholders for those.

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};
use skiff_api::catalogue::Outline;
use skiff_api::gateway::{NAMESPACE, NGINX_DEFAULTS};
use skiff_api::meta;
use skiff_api::untyped::Place as _;
use skiff_client::Change;
use skiff_gateway_dataplane::table::{
    ConfigError, ConfigResult, Protocol, Routes, Serves, invalid,
};

use super::{Effect, Input, Name, Report, policies};
use crate::ingress::Ingresses;
use crate::json::Json as _;
use crate::kind::{Kind, ObjectKey};
use crate::memo::{ConfigUpdate, MissingReferences, PerObjectConfigCache};
use crate::objects::WatchedObjects;
use crate::policies::Policies;
use crate::ports::PortAndHostAssignments;
use crate::resources::ingress::Ingress;
use crate::services::Services;
use crate::settings::Settings;
use crate::translation::{HostOwners, RefusedHosts};

pub(super) const DUPLICATE_MESSAGE: &str = "the input has several definitions of this object, and only the last is checked; check them \
     separately";

const CHECKED_KINDS: [Kind; 7] = [
    Kind::Ingress,
    Kind::IngressClass,
    Kind::Service,
    Kind::Secret,
    Kind::ConfigMap,
    Kind::ReferenceGrant,
    Kind::TrafficPolicy,
];

pub(super) struct SimulatedCluster<'a> {
    pub(super) input: &'a Input,
    pub(super) objects: BTreeMap<ObjectKey, Value>,
}

/// The result of translating all Ingresses of the simulated cluster.
pub(super) struct TranslatedIngresses {
    pub(super) ingresses: Ingresses,
    pub(super) settings: Settings,
    pub(super) routes: Option<Arc<Routes>>,
    /// A TrafficPolicy can contain the URLs of authentication servers. Some URLs are forbidden
    /// without a ReferenceGrant. For each policy, this field has one error for each such URL.
    pub(super) refusals: PerObjectConfigCache<Vec<ConfigError>>,
    missing: MissingReferences,
}

impl<'a> SimulatedCluster<'a> {
    /// Stores the input as an API server would, and reports invalid and duplicate objects.
    pub(super) fn from_input(input: &'a Input, report: &mut Report) -> Self {
        let annotations = json!({NGINX_DEFAULTS: (!input.is_upgraded).to_string()});
        let system_namespace = json!({"metadata": {"annotations": annotations}});
        let mut objects = BTreeMap::new();
        objects.insert(ObjectKey::new(Kind::Namespace, "", NAMESPACE), system_namespace);
        for (created, object) in (input.now..).zip(&input.objects) {
            let name = Name::of(object);
            let group = meta::split_api_version(object["apiVersion"].text()).0;
            let is_kind_of_object = |kind: &Kind| {
                kind.name().eq_ignore_ascii_case(&name.kind)
                    && [kind.group(), "extensions"].contains(&group)
            };
            let Some(kind) = CHECKED_KINDS.into_iter().find(is_kind_of_object) else { continue };
            let key = ObjectKey::new(kind, &name.namespace, &name.name);
            match (convert_to_stored_form(object.clone(), created), kind) {
                (Ok((new, mistakes)), Kind::Ingress) => {
                    for mistake in mistakes {
                        let message = format!("the Ingress is invalid in any cluster: {mistake}");
                        report.add_migration_finding(&key, Effect::Note, "InvalidObject", &message);
                    }
                    let content = |ingress: &Value| {
                        json!([ingress["spec"], ingress["metadata"]["annotations"]])
                    };
                    if objects.get(&key).is_some_and(|old| content(old) != content(&new)) {
                        report.add_migration_finding(
                            name,
                            Effect::Ignored,
                            "Duplicate",
                            DUPLICATE_MESSAGE,
                        );
                    }
                    objects.insert(key, new);
                }
                (Ok((new, _)), _) => _ = objects.insert(key, new),
                // Git repositories often contain encrypted Secrets or placeholders. Treat such
                // Secrets as absent instead of reporting them.
                (Err(_), Kind::Secret) => {}
                (Err(error), _) => {
                    let message = format!("the API server refuses this object: {error}");
                    report.add_migration_finding(name, Effect::Ignored, "InvalidObject", &message);
                }
            }
        }
        Self { input, objects }
    }

    pub(super) fn list(&self, kind: Kind) -> impl Iterator<Item = (&ObjectKey, &Value)> {
        self.objects
            .range(ObjectKey::new(kind, "", "")..)
            .take_while(move |(key, _)| key.kind == kind)
    }

    pub(super) fn override_setting(&mut self, setting: &str, value: impl Into<Value>) {
        self.objects.entry(Settings::key()).or_default().put(&["data", setting], value);
    }

    /// Returns true if the user has not supplied an object for the check, but the object may exist
    /// in the real cluster.
    pub(super) fn is_not_supplied_but_may_exist(&self, key: &ObjectKey) -> bool {
        !self.objects.contains_key(key) && !self.input.nonexistent.contains(&Name::from(key))
    }

    /// Builds the routes and warnings for all Ingresses. Placeholders replace the Services and
    /// ConfigMaps that the user has not supplied, so that "not found" errors do not hide other
    /// problems.
    pub(super) fn translate_ingresses_with_stub_objects(
        &mut self,
        report: &mut Report,
    ) -> TranslatedIngresses {
        self.qualify_service_hosts();
        self.add_placeholder_services(report);
        loop {
            let translation = self.translate_ingresses();
            let old_count = self.objects.len();
            for (referrer, keys) in &translation.missing {
                let is_shown = referrer.kind != Kind::Ingress
                    || self.input.includes_namespace(&referrer.namespace);
                for key in Vec::from_iter(
                    keys.iter().filter(|key| is_shown && self.is_not_supplied_but_may_exist(key)),
                ) {
                    report.absent.insert(key.into());
                    if key.kind == Kind::ConfigMap {
                        self.objects.insert(key.clone(), json!({}));
                    }
                }
            }
            if self.objects.len() == old_count {
                return translation;
            }
        }
    }

    /// Translates only the Ingresses. It does not use `GatewayModel`, because that would link the
    /// code for the Gateway API into `skiffctl`.
    pub(super) fn translate_ingresses(&self) -> TranslatedIngresses {
        let mut objects = WatchedObjects::default();
        for (key, mut object) in self.objects.clone() {
            object.put(&["metadata", "namespace"], &*key.namespace);
            object.put(&["metadata", "name"], &*key.name);
            objects.apply_event(key.kind, Change::Put(object));
        }
        let mut ingresses = Ingresses::default();
        let mut missing = MissingReferences::new();
        let mut pass = ConfigUpdate::new(&objects, &objects.changes, &mut missing);
        ingresses.translate_changes(
            &mut pass,
            &Services::default(),
            &Policies::default(),
            self.input.now,
        );
        let mut refusals = PerObjectConfigCache::default();
        refusals.update(&mut pass, &[Kind::TrafficPolicy], &|reader, _, policy| {
            Some(policies::forbidden_server_errors(reader, &policy.value()))
        });
        let routes = ingresses
            .assemble_http_and_https_ports(
                &HostOwners::default(),
                &RefusedHosts::default(),
                &mut PortAndHostAssignments::default(),
            )
            .and_then(|frontend| {
                let Protocol::Http(listeners) = &frontend.ports.first()?.protocol else {
                    return None;
                };
                let Serves::Http(routes) = &listeners.first()?.serves else { return None };
                Some(routes.clone())
            });
        TranslatedIngresses { ingresses, settings: objects.settings, routes, refusals, missing }
    }

    /// An Ingress may use a Service that the user has not supplied for the check. This adds a dummy
    /// Service with the necessary ports in place of each such Service.
    fn add_placeholder_services(&mut self, report: &mut Report) {
        let mut absent = BTreeMap::<ObjectKey, Vec<Value>>::new();
        for (key, ingress) in self.list(Kind::Ingress) {
            for (service, port) in backend_services(key, ingress)
                .filter(|(service, _)| self.is_not_supplied_but_may_exist(service))
            {
                let number = port["number"].as_u64().unwrap_or(80);
                absent
                    .entry(service)
                    .or_default()
                    .push(json!({"name": port["name"], "port": number}));
            }
        }
        for (key, ports) in absent {
            report
                .absent
                .extend(self.input.includes_namespace(&key.namespace).then(|| Name::from(&key)));
            self.objects.insert(key, json!({"spec": {"selector": {"any": "pod"}, "ports": ports}}));
        }
    }

    /// Rewrites cluster-internal host names in ExternalName Services and authentication URLs to the
    /// form `NAME.NAMESPACE.svc`.
    ///
    /// A host in another namespace needs a ReferenceGrant. The gateway checks this in advance only
    /// for names of that form. It checks other names only when the proxy connects, which never
    /// happens in a simulated cluster.
    fn qualify_service_hosts(&mut self) {
        const AUTH_URL: &str = "/metadata/annotations/nginx.ingress.kubernetes.io~1auth-url";
        for field in ["/spec/externalName", AUTH_URL].into_iter().chain(policies::SERVER_URL_FIELDS)
        {
            let qualified = Vec::from_iter(self.objects.iter().filter_map(|(key, object)| {
                Some((key.clone(), self.with_qualified_host(object.pointer(field)?.text())?))
            }));
            for (key, text) in qualified {
                if let Some(place) = self.objects.entry(key).or_default().pointer_mut(field) {
                    *place = text.into();
                }
            }
        }
    }

    /// Rewrites the host in `text`, which is a host name or a URL, to `NAME.NAMESPACE.svc`. Returns
    /// `None` if the host needs no rewriting.
    fn with_qualified_host(&self, text: &str) -> Option<String> {
        let host = text.split("://").nth(1).unwrap_or(text).split([':', '/']).next()?;
        let labels = host.trim_end_matches('.').trim_end_matches(".cluster.local").split('.');
        // A host such as `example.dev` could be a public domain, or the Service `example` in the
        // namespace `dev`. In a URL it is seldom a Service, so it counts as one only if that
        // Service exists. A plain host name counts as a Service if the namespace exists.
        let is_known = |name: &str, namespace: &str| match host == text {
            true => self.objects.keys().any(|key| &*key.namespace == namespace),
            false => self.objects.contains_key(&ObjectKey::new(Kind::Service, namespace, name)),
        };
        let name = match Vec::from_iter(labels)[..] {
            [_, name, namespace, "svc"] | [name, namespace, "pod"] => [name, namespace, "svc"],
            [name, namespace] if is_known(name, namespace) => [name, namespace, "svc"],
            _ => return None,
        };
        Some(text.replacen(host, &name.join("."), 1))
    }
}

pub(super) fn ingress_class_name(ingress: &Value) -> Option<String> {
    Ingress::from_json(ingress.clone()).class_name().map(str::to_owned)
}

/// Returns the trimmed value of an ingress-nginx annotation, unless it is empty. `name` has no
/// prefix.
pub(super) fn nginx_annotation<'a>(ingress: &'a Value, name: &str) -> Option<&'a str> {
    let get = |prefix| meta::annotation(ingress, &format!("{prefix}ingress.kubernetes.io/{name}"));
    get("nginx.").or_else(|| get("")).map(str::trim).filter(|text| !text.is_empty())
}

/// Iterates over the paths of all rules of an Ingress, as pairs of the host and the path.
pub(super) fn paths_with_hosts(ingress: &Value) -> impl Iterator<Item = (&str, &Value)> {
    ingress["spec"]["rules"].list().iter().flat_map(|rule| {
        rule["http"]["paths"].list().iter().map(move |path| (rule["host"].text(), path))
    })
}

/// Iterates over the Services that an Ingress uses as backends, each with its port.
pub(super) fn backend_services(
    key: &ObjectKey,
    ingress: &Value,
) -> impl Iterator<Item = (ObjectKey, Value)> {
    let backends = paths_with_hosts(ingress).map(|(_, path)| &path["backend"]);
    let backends = backends.chain([&ingress["spec"]["defaultBackend"]]);
    let services = backends.map(|backend| backend["service"].clone());
    let annotated_service = json!({"name": nginx_annotation(ingress, "default-backend")});
    services.chain([annotated_service]).filter_map(move |service| {
        let name = service["name"].as_str()?;
        Some((ObjectKey::new(Kind::Service, &key.namespace, name), service["port"].clone()))
    })
}

/// Converts a manifest to the form that the API server would store. Also returns messages about the
/// invalid and unknown fields of an Ingress.
fn convert_to_stored_form(mut object: Value, created: i64) -> ConfigResult<(Value, Vec<String>)> {
    if object.get("sops").is_some() {
        return Err("the manifest is encrypted".into());
    }
    let (group, version) = meta::split_api_version(object["apiVersion"].text());
    let mut mistakes = Vec::new();
    match Outline::find_kind(group, version, object["kind"].text()) {
        Some(resource) if object["kind"] == "Ingress" && meta::uid(&object).is_empty() => {
            let unknown =
                resource.decode_for_ingress(&mut object).map_err(|error| invalid!("{error}"))?;
            let errors = resource.validate_ingress(&object);
            mistakes.extend(unknown.iter().map(|path| format!("unknown field {path}")));
            mistakes.extend(
                errors
                    .iter()
                    .map(|error| format!("{} ({:?}) {}", error.field, error.reason, error.detail)),
            );
        }
        Some(resource) => {
            _ = resource.decode_for_ingress(&mut object).map_err(|error| invalid!("{error}"))?
        }
        None if matches!(object["kind"].text(), "ReferenceGrant" | "TrafficPolicy") => {}
        None => return Err(invalid!("{} has no kind {}", object["apiVersion"], object["kind"])),
    }
    for (name, text) in object["stringData"].as_object().cloned().unwrap_or_default() {
        object.put(&["data", &name], BASE64_STANDARD.encode(text.text()));
    }
    if meta::text(&object, "creationTimestamp").is_empty() {
        let time = jiff::Timestamp::from_second(created).unwrap_or_default();
        object.put(&["metadata", "creationTimestamp"], meta::rfc3339(time));
    }
    Ok((object, mistakes))
}
