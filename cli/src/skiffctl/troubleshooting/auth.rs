//! `auth`: asks the server who the current user is, and what this user may do.

use std::process::ExitCode;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use http::Method;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use super::describe::policy_rule_rows;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::output::{Format, align_columns, cell_text};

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
            print_permissions(session, no_headers).await.map(|()| ExitCode::SUCCESS)
        }
        AuthCommand::CanI { words, subresource, all_namespaces, quiet, .. } => {
            let namespace = if all_namespaces { "" } else { session.namespace.as_str() };
            let attributes = access_review_spec(session, &words, subresource, namespace).await?;
            let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectAccessReview", "spec": attributes});
            let path = "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews";
            let response = session.request_json(Method::POST, path, Some(&review)).await?;
            let status = &response["status"];
            let allowed = status["allowed"] == true;
            if !quiet {
                let reason =
                    status["reason"].as_str().filter(|reason| !allowed && !reason.is_empty());
                let reason = reason.map_or(String::new(), |reason| format!(" - {reason}"));
                println!("{}{reason}", if allowed { "yes" } else { "no" });
            }
            Ok(if allowed { ExitCode::SUCCESS } else { ExitCode::FAILURE })
        }
    }
}

/// Builds the `spec` of a SelfSubjectAccessReview, which describes the action to check.
async fn access_review_spec(
    session: &Session,
    words: &[String],
    subresource: Option<String>,
    namespace: &str,
) -> anyhow::Result<Value> {
    let (verb, target, name) = match words {
        [verb, target] => (verb, target, ""),
        [verb, target, name] => (verb, target, name.as_str()),
        _ => bail!("you must specify two arguments: verb resource or verb resource/resourceName"),
    };
    if target.starts_with('/') {
        if subresource.is_some() {
            bail!("--subresource cannot be used with the non-resource path {target}");
        }
        return Ok(json!({"nonResourceAttributes": {"path": target, "verb": verb}}));
    }
    let (resource, after_slash) = target.split_once('/').unwrap_or((target, ""));
    if resource == "*" {
        return Ok(json!({"resourceAttributes": {"verb": verb, "group": "*", "resource": "*",
                "subresource": subresource.unwrap_or_default(), "namespace": namespace}}));
    }
    let mut attributes = json!({"verb": verb, "resource": resource, "namespace": namespace});
    let mut name = name.to_owned();
    let mut subresource = subresource.unwrap_or_default();
    match session.kinds().await?.find(resource) {
        Ok(kind) => {
            attributes.put(&["group"], kind.group.clone());
            attributes.put(&["resource"], kind.plural.clone());
            if !kind.namespaced {
                attributes.put(&["namespace"], "");
                if !namespace.is_empty() {
                    warn(&format!("resource '{}' is not namespace scoped", kind.plural));
                }
            }
            // The part after the slash is a subresource if the type has one of that name
            // (`pods/log`). Otherwise it is an object's name (`pods/web-0`).
            if kind.subresources.iter().any(|known| known == after_slash) {
                subresource = after_slash.to_owned();
            } else if !after_slash.is_empty() {
                name = after_slash.to_owned();
            }
        }
        Err(_) => {
            if !["users", "groups"].contains(&resource) {
                warn(&format!("the server doesn't have a resource type '{resource}'"));
            }
            name.push_str(after_slash);
        }
    }
    // The Roles in a namespace also apply to the Namespace object itself, so check the action
    // within that namespace.
    if attributes["resource"] == "namespaces" {
        attributes.put(&["namespace"], name.clone());
    }
    attributes.put(&["name"], name);
    attributes.put(&["subresource"], subresource);
    Ok(json!({"resourceAttributes": attributes}))
}

async fn print_permissions(session: &Session, no_headers: bool) -> anyhow::Result<()> {
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SelfSubjectRulesReview", "spec": {"namespace": session.namespace}});
    let path = "/apis/authorization.k8s.io/v1/selfsubjectrulesreviews";
    let status =
        session.request_json(Method::POST, path, Some(&review)).await?.place(&["status"]).take();
    if status["incomplete"] == true {
        warn("the list of permissions may be incomplete");
    }
    let lists = [&status["resourceRules"], &status["nonResourceRules"]];
    let all: Vec<Value> =
        lists.into_iter().filter_map(Value::as_array).flatten().cloned().collect();
    let mut rows = policy_rule_rows(&all);
    if !no_headers {
        rows.insert(
            0,
            ["Resources", "Non-Resource URLs", "Resource Names", "Verbs"]
                .map(str::to_owned)
                .to_vec(),
        );
    }
    print!("{}", align_columns(&rows));
    Ok(())
}

async fn whoami(session: &Session, output: Option<String>) -> anyhow::Result<()> {
    let kind = session.kinds().await?.find("selfsubjectreviews")?;
    let review = json!({"apiVersion": kind.api_version(), "kind": "SelfSubjectReview"});
    let response = session.request_json(Method::POST, &kind.path(None), Some(&review)).await?;
    if let Some(output) = output {
        return Format::parse(&output)?.print(vec![(kind.clone(), response)], true);
    }
    let user = response["status"]["userInfo"]
        .as_object()
        .context("the server's response contains no user information")?;
    let mut rows = vec![["ATTRIBUTE", "VALUE"].map(str::to_owned).to_vec()];
    let list = |value: &Value| {
        let values = value.as_array().into_iter().flatten().map(cell_text).collect::<Vec<_>>();
        format!("[{}]", values.join(" "))
    };
    for (title, field) in [("Username", "username"), ("UID", "uid"), ("Groups", "groups")] {
        match user.get(field) {
            Some(value @ Value::Array(_)) => rows.push(vec![title.into(), list(value)]),
            Some(value) => rows.push(vec![title.into(), cell_text(value)]),
            None => {}
        }
    }
    for (key, value) in user.get("extra").and_then(Value::as_object).into_iter().flatten() {
        rows.push(vec![format!("Extra: {key}"), list(value)]);
    }
    print!("{}", align_columns(&rows));
    Ok(())
}
