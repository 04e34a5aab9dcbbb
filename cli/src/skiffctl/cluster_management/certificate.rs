//! `certificate`: approves or denies CertificateSigningRequests.

use anyhow::ensure;
use clap::{Args, ValueEnum};
use http::Method;
use serde_json::json;
use skiff_api::conditions;
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::FileArgs;
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target;

const REQUESTS: &str = "certificatesigningrequests.certificates.k8s.io";

/// `certificate`.
#[derive(Debug, Args)]
pub(crate) struct CertificateArgs {
    /// The answer to the requests
    decision: Decision,
    /// The requests
    #[arg(required_unless_present_any = ["filename", "kustomize"])]
    names: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Decision {
    Approve,
    Deny,
}

pub(crate) async fn run(session: &Session, args: CertificateArgs) -> anyhow::Result<()> {
    let (condition, opposite, reason) = match args.decision {
        Decision::Approve => ("Approved", "Denied", "SkiffctlApprove"),
        Decision::Deny => ("Denied", "Approved", "SkiffctlDeny"),
    };
    let typed = |name: &String| {
        if name.contains('/') { name.clone() } else { format!("{REQUESTS}/{name}") }
    };
    let words: Vec<String> = args.names.iter().map(typed).collect();
    for mut found in
        target::find(session, &words, &SelectArgs::of_files(&args.files), false).await?
    {
        let shown = found.shown();
        let path = found.path() + "/approval";
        ensure!(found.kind.full_plural() == REQUESTS, "{shown} is not a signing request");
        let decided = conditions::of_mut(found.object.place(&["status"]));
        let is = |condition: &str| decided.iter().any(|one| one["type"] == condition);
        ensure!(!is(opposite), "{shown} is already {opposite}; create a new request");
        if !is(condition) {
            decided.push(json!({"type": condition, "status": "True", "reason": reason}));
            session.call(Method::PUT, &path, Some(&found.object)).await?;
        }
        println!("{shown} {}", condition.to_lowercase());
    }
    Ok(())
}
