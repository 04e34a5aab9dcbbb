//! The `create` subcommands for Namespaces, ServiceAccounts and their tokens, ResourceQuotas,
//! PodDisruptionBudgets and PriorityClasses.

use std::io::IsTerminal;

use anyhow::{Context, bail};
use clap::Args;
use http::Method;
use serde_json::{Value, json};
use skiff_api::selector::{LabelSelector, Operator, Requirement};
use skiff_api::untyped::Place as _;

use super::{ObjectGenerator, parse_unique_key_values};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::duration;
use crate::skiffctl::shared::output::{AsList, Format};

#[derive(Debug, Args)]
pub(super) struct Namespace {}

impl ObjectGenerator for Namespace {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        Ok(json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}))
    }
}

#[derive(Debug, Args)]
pub(super) struct ServiceAccount {}

impl ObjectGenerator for ServiceAccount {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        Ok(json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}}))
    }
}

#[derive(Debug, Args)]
pub(super) struct TokenArgs {
    /// Name of the ServiceAccount
    account: String,
    /// How long the token is valid, such as 10m [default: chosen by the server]
    #[arg(long)]
    duration: Option<String>,
    /// Audience that accepts the token [default: the API server]
    #[arg(long)]
    audience: Vec<String>,
    /// Kind of the object whose deletion invalidates the token: Pod, Secret or Node
    #[arg(long, requires = "bound_object_name")]
    bound_object_kind: Option<String>,
    /// Name of the object that the token is bound to
    ///
    /// The token becomes invalid when this Pod, Secret or Node is deleted.
    #[arg(long, requires = "bound_object_kind")]
    bound_object_name: Option<String>,
    /// UID of the object that the token is bound to
    #[arg(long, requires = "bound_object_kind")]
    bound_object_uid: Option<String>,
    /// Print the server's whole response as json or yaml
    #[arg(short, long)]
    output: Option<String>,
}

impl TokenArgs {
    pub(super) async fn request_and_print_token(&self, session: &Session) -> anyhow::Result<()> {
        let mut spec = json!({});
        if let Some(lifetime) = &self.duration {
            let seconds = duration::parse_seconds(lifetime)?;
            if seconds > 0 {
                spec.put(&["expirationSeconds"], seconds);
            }
        }
        if !self.audience.is_empty() {
            spec.put(&["audiences"], json!(self.audience));
        }
        if let Some(kind) = &self.bound_object_kind {
            let mut reference =
                json!({"kind": kind, "apiVersion": "v1", "name": self.bound_object_name});
            if let Some(uid) = &self.bound_object_uid {
                reference.put(&["uid"], uid.clone());
            }
            spec.put(&["boundObjectRef"], reference);
        }
        let accounts = session.kinds().await?.find("serviceaccounts")?;
        let path = format!("{}/token", accounts.object_path(&session.namespace, &self.account));
        let request =
            json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
        let response = session.request_json(Method::POST, &path, Some(&request)).await?;
        if let Some(output) = &self.output {
            return Format::parse(output)?
                .print(vec![(accounts.clone(), response)], AsList::UnlessSingle);
        }
        let token = response["status"]["token"].as_str().context("the server returned no token")?;
        // Print a line break only on a terminal. If the output goes to a file, the line break would
        // become part of the token.
        print!("{token}{}", if std::io::stdout().is_terminal() { "\n" } else { "" });
        Ok(())
    }
}

#[derive(Debug, Args)]
pub(super) struct Quota {
    /// Limits for the namespace, such as cpu=1,memory=1Gi,pods=10
    #[arg(long, value_delimiter = ',')]
    hard: Vec<String>,
    /// Count only pods that are in these scopes, such as BestEffort
    #[arg(long, value_delimiter = ',')]
    scopes: Vec<String>,
}

impl ObjectGenerator for Quota {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let mut quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": name}, "spec": {"hard": parse_unique_key_values(&self.hard)?}});
        if !self.scopes.is_empty() {
            quota.put(&["spec", "scopes"], json!(self.scopes));
        }
        Ok(quota)
    }
}

#[derive(Debug, Args)]
pub(super) struct DisruptionBudget {
    /// Labels of the pods to protect, such as app=web
    #[arg(long)]
    selector: String,
    /// Number or percentage of pods that must remain available
    #[arg(long, value_name = "N")]
    min_available: Option<String>,
    /// Number or percentage of pods that may be unavailable
    #[arg(long, conflicts_with = "min_available", value_name = "N")]
    max_unavailable: Option<String>,
}

/// Parses a label selector such as `app=web` into the form that objects use, with `matchLabels` and
/// `matchExpressions`.
fn parse_label_selector(text: &str) -> anyhow::Result<Value> {
    let mut selector = json!({});
    let mut expressions = Vec::new();
    for Requirement { key, operator } in LabelSelector::parse(text)?.requirements {
        let (operator, values) = match operator {
            Operator::In(values)
                if values.len() == 1 && selector["matchLabels"][&key].is_null() =>
            {
                selector.put(&["matchLabels", &key], values.concat());
                continue;
            }
            Operator::In(values) => ("In", values),
            Operator::NotIn(values) => ("NotIn", values),
            Operator::Exists => ("Exists", Vec::new()),
            Operator::DoesNotExist => ("DoesNotExist", Vec::new()),
            _ => bail!("--selector cannot compare {key} with < or >; list the values with `in`"),
        };
        expressions.push(json!({"key": key, "operator": operator, "values": values}));
    }
    if !expressions.is_empty() {
        selector.put(&["matchExpressions"], expressions);
    }
    if selector == json!({}) {
        bail!("--selector is empty; give terms such as KEY=VALUE");
    }
    Ok(selector)
}

impl ObjectGenerator for DisruptionBudget {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let selector = parse_label_selector(&self.selector)?;
        let number_or_percentage = |text: &String| {
            text.parse::<u32>().map_or_else(|_| json!(text), |number| json!(number))
        };
        let (field, value) = match (&self.min_available, &self.max_unavailable) {
            (Some(value), None) => ("minAvailable", number_or_percentage(value)),
            (None, Some(value)) => ("maxUnavailable", number_or_percentage(value)),
            _ => bail!("one of min-available or max-unavailable must be specified"),
        };
        Ok(json!({
            "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": {"name": name},
            "spec": {"selector": selector, field: value}
        }))
    }
}

#[derive(Debug, Args)]
pub(super) struct PriorityClass {
    /// Priority of the pods; pods with higher numbers are scheduled first
    #[arg(long, allow_negative_numbers = true, default_value_t = 0)]
    value: i64,
    /// Use this class for pods that specify no PriorityClass
    #[arg(long)]
    global_default: bool,
    /// Text that tells users when to choose this class
    #[arg(long, default_value = "", value_name = "TEXT")]
    description: String,
    /// Whether pods of this class may preempt others: PreemptLowerPriority or Never
    #[arg(long, default_value = "PreemptLowerPriority", value_name = "POLICY")]
    preemption_policy: String,
}

impl ObjectGenerator for PriorityClass {
    async fn generate_object(&self, _: &Session, name: &str) -> anyhow::Result<Value> {
        let mut class = json!({
            "apiVersion": "scheduling.k8s.io/v1", "kind": "PriorityClass", "metadata": {"name": name},
            "value": self.value, "preemptionPolicy": self.preemption_policy
        });
        if self.global_default {
            class.put(&["globalDefault"], true);
        }
        if !self.description.is_empty() {
            class.put(&["description"], self.description.clone());
        }
        Ok(class)
    }
}
