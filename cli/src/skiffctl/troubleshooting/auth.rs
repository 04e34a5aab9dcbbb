//! `auth`: asks the server who the current user is, and what this user may do.

use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use http::Method;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use k8s_openapi::api::authorization::v1::{
    NonResourceAttributes, ResourceAttributes, SelfSubjectAccessReview,
    SelfSubjectAccessReviewSpec, SelfSubjectRulesReview, SelfSubjectRulesReviewSpec,
};
use k8s_openapi::api::rbac::v1::PolicyRule;
use serde_json::json;
use skiff_codec::encode;

use super::describe::{bracketed, policy_rule_rows};
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::output::{AsList, Format, align_columns};
use crate::skiffctl::shared::typed::{decode, non_empty};

/// The arguments of `skiffctl auth`.
#[derive(Debug, Args)]
pub(crate) struct AuthArgs {
    #[command(subcommand)]
    action: AuthCommand,
}

#[derive(Debug, Subcommand)]
enum AuthCommand {
    /// Check whether an action is allowed
    CanI {
        /// The action to check: VERB TYPE, VERB TYPE/NAME or VERB /PATH
        words: Vec<String>,
        /// Check the action on this subresource, such as log
        #[arg(long)]
        subresource: Option<String>,
        /// Check the action in all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// Show everything that is allowed in the namespace
        #[arg(long)]
        list: bool,
        /// Omit the header of the table that --list prints
        #[arg(long)]
        no_headers: bool,
        /// Print nothing; exit with 0 if the action is allowed, and 1 if not
        #[arg(short, long)]
        quiet: bool,
    },
    /// Show the user name and groups that the server sees for you
    Whoami {
        /// Output format: json or yaml
        #[arg(short, long)]
        output: Option<String>,
    },
}

pub(crate) async fn run(session: &Session, args: AuthArgs) -> anyhow::Result<ExitCode> {
    match args.action {
        AuthCommand::Whoami { output } => whoami(session, output).await.map(|()| ExitCode::SUCCESS),
        AuthCommand::CanI { list: true, no_headers, words, subresource, all_namespaces, quiet } => {
            if !words.is_empty() || subresource.is_some() || all_namespaces || quiet {
                bail!(
                    "--list shows all permissions in one namespace; it cannot be combined with \
                     an action, --subresource, -A or -q"
                );
            }
            let mut rows = fetch_permissions(session).await?;
            if !no_headers {
                let titles = ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"];
                rows.insert(0, titles.map(str::to_owned).to_vec());
            }
            print!("{}", align_columns(&rows));
            Ok(ExitCode::SUCCESS)
        }
        AuthCommand::CanI { words, subresource, all_namespaces, quiet, .. } => {
            let namespace = if all_namespaces { "" } else { session.namespace.as_str() };
            let spec = access_review_spec(session, &words, subresource, namespace).await?;
            let review = encode(&SelfSubjectAccessReview { spec, ..Default::default() })?;
            let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
            let response = session.request_json(Method::POST, path, Some(&review)).await?;
            let status = decode::<SelfSubjectAccessReview>(&response)?.status.unwrap_or_default();
            if !quiet {
                match non_empty(&status.reason) {
                    _ if status.allowed => println!("yes"),
                    Some(reason) => println!("no - {reason}"),
                    None => println!("no"),
                }
            }
            Ok(if status.allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
    }
}

/// Builds the `spec` of a SelfSubjectAccessReview, which describes the action to check.
async fn access_review_spec(
    session: &Session,
    words: &[String],
    subresource: Option<String>,
    namespace: &str,
) -> anyhow::Result<SelfSubjectAccessReviewSpec> {
    let (verb, target, name) = match words {
        [verb, target] => (verb, target, ""),
        [verb, target, name] => (verb, target, name.as_str()),
        _ => bail!("you must specify two arguments: verb resource or verb resource/resourceName"),
    };
    if target.starts_with('/') {
        if subresource.is_some() {
            bail!("--subresource cannot be used with the non-resource path {target}");
        }
        let attributes =
            NonResourceAttributes { path: Some(target.clone()), verb: Some(verb.clone()) };
        return Ok(SelfSubjectAccessReviewSpec {
            non_resource_attributes: Some(attributes),
            resource_attributes: None,
        });
    }
    let (resource, after_slash) = target.split_once('/').unwrap_or((target, ""));
    let mut attributes = ResourceAttributes {
        verb: Some(verb.clone()),
        resource: Some(resource.to_owned()),
        subresource,
        namespace: Some(namespace.to_owned()),
        ..Default::default()
    };
    if resource == "*" {
        attributes.group = Some("*".into());
    } else {
        attributes.name = Some(name.to_owned());
        resolve_resource_type(session, &mut attributes, after_slash).await?;
    }
    Ok(SelfSubjectAccessReviewSpec {
        resource_attributes: Some(attributes),
        non_resource_attributes: None,
    })
}

/// Replaces the resource type that the user wrote by the server's group and plural name.
/// `after_slash` is the rest of an argument such as `pods/log`, and may be empty.
async fn resolve_resource_type(
    session: &Session,
    attributes: &mut ResourceAttributes,
    after_slash: &str,
) -> anyhow::Result<()> {
    let resource = attributes.resource.clone().unwrap_or_default();
    let Ok(kind) = session.kinds().await?.find(&resource) else {
        if resource != "users" && resource != "groups" {
            warn(&format!("the server doesn't have a resource type '{resource}'"));
        }
        attributes.name.get_or_insert_default().push_str(after_slash);
        return Ok(());
    };
    attributes.group = Some(kind.group.clone());
    attributes.resource = Some(kind.plural.clone());
    if !kind.namespaced {
        if non_empty(&attributes.namespace).is_some() {
            warn(&format!("resource '{}' is not namespace scoped", kind.plural));
        }
        attributes.namespace = None;
    }
    // The part after the slash is a subresource if the type has one of that name (`pods/log`).
    // Otherwise it is an object's name (`pods/web-0`).
    if kind.subresources.iter().any(|known| known == after_slash) {
        attributes.subresource = Some(after_slash.to_owned());
    } else if !after_slash.is_empty() {
        attributes.name = Some(after_slash.to_owned());
    }
    // The Roles in a namespace also apply to the Namespace object itself, so check the action
    // within that namespace.
    if kind.plural == "namespaces" {
        attributes.namespace = attributes.name.clone();
    }
    Ok(())
}

/// Returns a table row for each permission that the user has in the session's namespace.
async fn fetch_permissions(session: &Session) -> anyhow::Result<Vec<Vec<String>>> {
    let spec = SelfSubjectRulesReviewSpec { namespace: Some(session.namespace.clone()) };
    let review = encode(&SelfSubjectRulesReview { spec, ..Default::default() })?;
    let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let response = session.request_json(Method::POST, path, Some(&review)).await?;
    let status = decode::<SelfSubjectRulesReview>(&response)?.status.unwrap_or_default();
    if status.incomplete {
        warn("the list of permissions may be incomplete");
    }
    let resource_rules = status.resource_rules.into_iter().map(|rule| PolicyRule {
        api_groups: rule.api_groups,
        resources: rule.resources,
        resource_names: rule.resource_names,
        verbs: rule.verbs,
        non_resource_urls: None,
    });
    let non_resource_rules = status.non_resource_rules.into_iter().map(|rule| PolicyRule {
        non_resource_urls: rule.non_resource_urls,
        verbs: rule.verbs,
        ..Default::default()
    });
    let rules: Vec<PolicyRule> = resource_rules.chain(non_resource_rules).collect();
    Ok(policy_rule_rows(&rules))
}

async fn whoami(session: &Session, output: Option<String>) -> anyhow::Result<()> {
    let kind = session.kinds().await?.find("selfsubjectreviews")?;
    let review = json!({"apiVersion": kind.api_version(), "kind": "SelfSubjectReview"});
    let response = session.request_json(Method::POST, &kind.path(None), Some(&review)).await?;
    if let Some(output) = output {
        return Format::parse(&output)?.print(vec![(kind.clone(), response)], AsList::UnlessSingle);
    }
    let status = decode::<SelfSubjectReview>(&response)?.status.unwrap_or_default();
    let user = status.user_info.context("the server's response contains no user information")?;
    let mut rows = vec![["ATTRIBUTE", "VALUE"].map(str::to_owned).to_vec()];
    let groups = user.groups.as_deref().map(bracketed);
    for (title, value) in [("Username", user.username), ("UID", user.uid), ("Groups", groups)] {
        if let Some(value) = value {
            rows.push(vec![title.to_owned(), value]);
        }
    }
    for (key, values) in user.extra.unwrap_or_default() {
        rows.push(vec![format!("Extra: {key}"), bracketed(&values)]);
    }
    print!("{}", align_columns(&rows));
    Ok(())
}
