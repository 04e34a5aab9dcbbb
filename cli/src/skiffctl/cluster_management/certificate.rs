//! The `certificate` command approves or denies CertificateSigningRequests.

use anyhow::ensure;
use clap::{Args, ValueEnum};
use http::Method;
use serde_json::json;
use skiff_api::conditions;
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::FileArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};

const CSR_RESOURCE: &str = "certificatesigningrequests.certificates.k8s.io";

/// The arguments of `skiffctl certificate`.
#[derive(Debug, Args)]
pub(crate) struct CertificateArgs {
    /// Whether to approve or deny the requests
    decision: SigningRequestDecision,
    /// Names of the CertificateSigningRequests
    #[arg(required_unless_present_any = ["filename", "kustomize"])]
    names: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SigningRequestDecision {
    Approve,
    Deny,
}

pub(crate) async fn run(session: &Session, args: CertificateArgs) -> anyhow::Result<()> {
    let (condition, opposite, reason) = match args.decision {
        SigningRequestDecision::Approve => ("Approved", "Denied", "SkiffctlApprove"),
        SigningRequestDecision::Deny => ("Denied", "Approved", "SkiffctlDeny"),
    };
    let with_resource_type = |name: &String| {
        if name.contains('/') { name.clone() } else { format!("{CSR_RESOURCE}/{name}") }
    };
    let words: Vec<String> = args.names.iter().map(with_resource_type).collect();
    let select = SelectArgs::from_files(&args.files);
    for mut found in target::find_objects(session, &words, &select, ObjectSource::Server).await? {
        let display_name = found.type_and_name();
        let path = found.path() + "/approval";
        ensure!(
            found.kind.plural_with_group() == CSR_RESOURCE,
            "{display_name} is not a signing request"
        );
        let existing_conditions = conditions::of_mut(found.object.place(&["status"]));
        let has_condition = |condition: &str| {
            existing_conditions.iter().any(|existing| existing["type"] == condition)
        };
        ensure!(
            !has_condition(opposite),
            "{display_name} is already {opposite}; create a new request"
        );
        if !has_condition(condition) {
            existing_conditions
                .push(json!({"type": condition, "status": "True", "reason": reason}));
            session.request_json(Method::PUT, &path, Some(&found.object)).await?;
        }
        println!("{display_name} {}", condition.to_lowercase());
    }
    Ok(())
}
