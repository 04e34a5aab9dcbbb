//! Implements `ingress check`, which prints where Skiff treats Ingresses differently from
//! ingress-nginx.
//!
//! The Ingresses come from manifest files or from a cluster.

use std::collections::{BTreeSet, HashMap};
use std::process::ExitCode;
use std::sync::Once;

use anyhow::{Context as _, ensure};
use clap::Args;
use futures::{StreamExt as _, stream};
use serde_json::{Value, json};
use skiff_api::gateway::{NAME, NAMESPACE, NGINX_DEFAULTS};
use skiff_api::meta;
use skiff_api::untyped::{Place as _, items, text};
use skiff_api::validation::names::dns1123_subdomain;
use skiff_gateway_control::check::{Effect, Finding, Input, Name, Report, check};

use crate::skiffctl::args::FileArgs;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::errors::{is_forbidden_or_unsupported, is_not_found, with_exit_code};
use crate::skiffctl::shared::manifest::{self, Manifest};

/// The exit code if the check could not be completed. The exit code 1 means that the check found
/// differences.
const EXIT_CHECK_FAILED: u8 = 2;

/// The resources that `skiffctl ingress check` reads in addition to the Ingresses. Each pair has an
/// API path and a resource name. Deployments and DaemonSets are read because they contain the
/// command-line flags of ingress-nginx.
const RELATED_RESOURCES: [(&str, &str); 7] = [
    ("apis/networking.k8s.io/v1", "ingressclasses"),
    ("api/v1", "services"),
    ("api/v1", "configmaps?fieldSelector=metadata.name%3Dingress-nginx-controller"),
    ("apis/gateway.networking.k8s.io/v1beta1", "referencegrants"),
    ("apis/gateway.skiff.dev/v1alpha1", "trafficpolicies"),
    ("apis/apps/v1", "deployments"),
    ("apis/apps/v1", "daemonsets"),
];

#[derive(Debug, Args)]
pub(super) struct CheckArgs {
    #[command(flatten)]
    files: FileArgs,
    /// Check the cluster's Ingresses in all namespaces
    #[arg(short = 'A', long)]
    all_namespaces: bool,
    /// The ConfigMap of ingress-nginx, if the check does not find it automatically
    ///
    /// `skiffctl ingress check` reads the global settings of ingress-nginx from this ConfigMap.
    #[arg(long, value_name = "NAMESPACE/NAME")]
    configmap: Option<String>,
    /// Assume this value for the gateway's setting ingress-nginx-defaults
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    ingress_nginx_defaults: Option<bool>,
    /// Output format
    #[arg(short, long, value_parser = ["json"])]
    output: Option<String>,
}

pub(super) async fn run(session: &Session, args: CheckArgs) -> anyhow::Result<ExitCode> {
    check_and_print_report(session, args)
        .await
        .map_err(|error| with_exit_code(EXIT_CHECK_FAILED, &error))
}

async fn check_and_print_report(
    session: &Session,
    mut args: CheckArgs,
) -> anyhow::Result<ExitCode> {
    let mut input = Input::default();
    let mut files = HashMap::new();
    input.now = jiff::Timestamp::now().as_second();
    input.nginx_defaults = args.ingress_nginx_defaults;
    input.config_map = args.configmap.as_deref().map(|path| {
        let (namespace, name) = path.split_once('/').unwrap_or((&session.namespace, path));
        Name::new("ConfigMap", namespace, name)
    });
    let report = if args.files.is_empty() {
        input.namespace = (!args.all_namespaces).then(|| session.namespace.clone());
        read_objects_from_cluster(session, &mut input).await?;
        check_ingresses_and_fetch_references(session, &mut input).await?
    } else {
        args.files.skips_other_documents = true;
        for Manifest { source, mut object, .. } in manifest::load(session, &args.files).await? {
            if meta::namespace(&object).is_empty() {
                object.put(&["metadata", "namespace"], session.namespace.as_str());
            }
            files.insert(Name::of(&object), source);
            input.objects.push(object);
        }
        check(&input)
    };
    if let Some(name) = &input.config_map {
        ensure!(
            input.objects.iter().any(|object| Name::of(object) == *name),
            "cannot read the settings of ingress-nginx: {name} of --configmap was not found"
        );
    }
    let differences =
        report.findings.iter().filter(|finding| finding.effect != Effect::Note).count();
    if args.output.is_some() {
        println!("{:#}", report_as_json(&report, &files));
    } else {
        print_findings(&report, &files);
        print_summary(&report, differences, input.namespace.as_deref());
    }
    Ok(ExitCode::from(u8::from(differences > 0)))
}

async fn read_objects_from_cluster(session: &Session, input: &mut Input) -> anyhow::Result<()> {
    let namespace = input.namespace.as_deref();
    input.objects = match list_with_namespace_fallback(
        session,
        "apis/networking.k8s.io/v1",
        "ingresses",
        namespace,
    )
    .await
    {
        Err(error) if is_not_found(&error) => {
            list_with_namespace_fallback(session, "apis/extensions/v1beta1", "ingresses", namespace)
                .await?
        }
        listed => listed?,
    };
    for (api, resource) in RELATED_RESOURCES {
        match list_with_namespace_fallback(session, api, resource, namespace).await {
            Err(error) if is_not_found(&error) || is_forbidden_or_unsupported(&error) => {
                input.hides_classes |= resource == "ingressclasses"
            }
            listed => input.objects.extend(listed?),
        }
    }
    // Find out whether the cluster runs Skiff. If it does not, the user probably plans a migration.
    // The Ingresses are then checked against the settings of a newly created Skiff cluster.
    input.is_foreign = !text(&session.get("/version").await?["gitVersion"]).contains("skiff");
    if !input.is_foreign {
        match session.get(&format!("/api/v1/namespaces/{NAMESPACE}")).await {
            Err(error) if is_forbidden_or_unsupported(&error) => warn(
                "you may not read the namespace kube-system, so the check assumes the \
                 default settings of a new cluster",
            ),
            system => {
                input.is_upgraded = meta::annotation(&system?, NGINX_DEFAULTS) != Some("true")
            }
        }
    }
    Ok(())
}

/// Lists a resource in all namespaces, because Ingresses of different namespaces can share a host
/// name. If the user lacks that permission, lists only `namespace`.
async fn list_with_namespace_fallback(
    session: &Session,
    api: &str,
    resource: &str,
    namespace: Option<&str>,
) -> anyhow::Result<Vec<Value>> {
    let mut listed = session.get(&format!("/{api}/{resource}")).await;
    if listed.as_ref().is_err_and(is_forbidden_or_unsupported) {
        static WARNED: Once = Once::new();
        WARNED.call_once(|| {
            warn("you may not read the whole cluster, so some findings may be missing")
        });
        if let Some(namespace) = namespace {
            listed = session.get(&format!("/{api}/namespaces/{namespace}/{resource}")).await;
        }
    }
    let list = listed?;
    if items(&list["items"]).is_empty() {
        Ok(Vec::new())
    } else {
        manifest::objects_in_documents(vec![list])
    }
}

/// Checks where Skiff would treat the Ingresses in `input` differently from ingress-nginx. If they
/// refer to objects that were not read yet, such as Secrets, fetches those objects and checks
/// again. This way, the command reads only the Secrets that it needs.
async fn check_ingresses_and_fetch_references(
    session: &Session,
    input: &mut Input,
) -> anyhow::Result<Report> {
    let mut wanted = vec![Name::new("ConfigMap", NAMESPACE, NAME)];
    wanted.extend(input.config_map.clone());
    let mut requested = BTreeSet::new();
    loop {
        let answers = stream::iter(wanted).map(|reference| async move {
            let path = format!(
                "/api/v1/namespaces/{}/{}s/{}",
                reference.namespace,
                reference.kind.to_lowercase(),
                reference.name
            );
            // The reference may come from an annotation, which can contain any text. So validate
            // the names before the path is requested.
            let is_valid = [&reference.namespace, &reference.name]
                .iter()
                .all(|part| dns1123_subdomain(part).is_empty());
            (reference, if is_valid { Some(session.get(&path).await) } else { None })
        });
        for (name, answer) in answers.buffered(16).collect::<Vec<_>>().await {
            match answer.filter(|answer| !answer.as_ref().is_err_and(is_not_found)) {
                None => _ = input.nonexistent.insert(name.clone()),
                Some(Err(error)) if is_forbidden_or_unsupported(&error) => {}
                Some(answer) => {
                    input.objects.push(answer.with_context(|| format!("cannot read {name}"))?)
                }
            }
            requested.insert(name);
        }
        let report = check(input);
        wanted = report.absent.difference(&requested).cloned().collect();
        if wanted.is_empty() {
            return Ok(report);
        }
    }
}

fn report_as_json(report: &Report, files: &HashMap<Name, String>) -> Value {
    let findings = report.findings.iter().map(|Finding { object, effect, reason, message, .. }| {
        json!({
            "kind": object.kind, "namespace": object.namespace, "name": object.name,
            "file": files.get(object), "effect": effect.to_string(), "reason": reason, "message": message,
        })
    });
    let absent = Vec::from_iter(report.absent.iter().map(Name::to_string));
    json!({"ingresses": report.ingresses, "findings": Vec::from_iter(findings), "absent": absent})
}

fn print_findings(report: &Report, files: &HashMap<Name, String>) {
    let mut previous_object = None;
    for Finding { object, effect, message, .. } in &report.findings {
        if previous_object.replace(object) != Some(object) {
            println!(
                "{object}{}",
                files.get(object).map(|file| format!(" ({file})")).unwrap_or_default()
            );
        }
        println!("  {effect:<8} {}", message.replace(char::is_control, " "));
    }
}

fn print_summary(report: &Report, differences: usize, namespace: Option<&str>) {
    let place =
        namespace.map(|name| format!(" in namespace {name} (-A checks all)")).unwrap_or_default();
    eprintln!("Ingresses checked{place}: {}. Differences: {differences}.", report.ingresses);
    if report.with_own_defaults > 0 {
        eprintln!(
            "Ingresses that use Skiff's own defaults instead of ingress-nginx's, such as no 1m \
             limit on request bodies: {}.",
            report.with_own_defaults
        );
    }
    if report.ingresses > 0 {
        eprintln!(
            "Requests reach the backends from a node's address, so add the nodes to the \
             backends' trusted proxies."
        );
    }
    if !report.absent.is_empty() {
        eprintln!(
            "Referenced objects that were not read, and are assumed to be valid: {}.",
            report.absent.len()
        );
    }
}
