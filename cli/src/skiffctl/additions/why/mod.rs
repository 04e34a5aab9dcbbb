//! Implements `skiffctl why`. The command explains why the scheduler chose a node for a pod, or why
//! it found none. It also lists other problems of the object.

pub(crate) mod connect;
pub(crate) mod diagnosis;
mod lost_volumes;

use anyhow::{Context, bail};
use clap::Args;
use serde_json::Value;
use skiff_api::scheduling::{Explanation, Verdict};
use skiff_diagnosis::trace::State;

use super::{routes, suggest};
use crate::skiffctl::shared::connect::Session;
use crate::skiffctl::shared::errors;
use crate::skiffctl::shared::output::{align_columns, print_yaml};
use crate::skiffctl::shared::target::{self, PodPurpose};

/// The maximum number of rejected nodes that the table shows. `-o json` prints all nodes.
const MAX_SHOWN_NODES: usize = 50;

/// The arguments of `skiffctl why`.
#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// One of: POD, TYPE/NAME, `connect POD HOST:PORT`, `connect POD METHOD URL`, `METHOD URL`
    ///
    /// With POD or TYPE/NAME, the command explains the object's scheduling and its problems. With
    /// `connect`, it explains whether a pod can reach a destination. With METHOD URL, it explains
    /// how the gateway routes an HTTP request.
    #[arg(required = true, num_args = 1..=4)]
    target: Vec<String>,
    /// Add a header to the request that is explained, as NAME: VALUE
    ///
    /// Use this flag together with METHOD URL, where the command explains how an HTTP request would
    /// be routed.
    #[arg(short = 'H', long)]
    header: Vec<String>,
    /// Output format; for a pod or workload, the output is the scheduler's decision
    #[arg(short, long, value_parser = ["json", "yaml"])]
    output: Option<String>,
}

pub(crate) async fn run(session: &Session, args: WhyArgs) -> anyhow::Result<()> {
    super::paused::print_notice_if_cluster_paused(session).await;
    if let [verb, words @ ..] = &args.target[..]
        && verb == "connect"
        && !words.is_empty()
    {
        return connect::run(session, words, &args.header, args.output.as_deref()).await;
    }
    if let Some(question) = routes::parse_http_request_to_explain(&args.target, &args.header)? {
        return routes::print_route_explanation(session, &question, args.output.as_deref()).await;
    }
    let target = args.target.join("/");
    let (type_name, name) = target.split_once('/').unwrap_or(("pods", &target));
    crate::skiffctl::shared::request::check_name(name)?;
    let kind = session.kinds().await?.find(type_name)?;
    let object = match session.get(&kind.object_path(&session.namespace, name)).await {
        Ok(object) => object,
        Err(error) => {
            // Volumes can still depend on a Node that was deleted.
            if args.output.is_none() && errors::is_not_found(&error) {
                print!("{}", lost_volumes::describe(session, kind, name).await);
            }
            return Err(suggest::add_not_found_hint(session, kind, name, error).await);
        }
    };
    if let Some(format) = args.output {
        let answer =
            fetch_scheduling_explanation(session, &pod_name_for_target(session, &target).await?)
                .await?;
        match format.as_str() {
            "yaml" => print_yaml(&answer)?,
            _ => println!("{}", serde_json::to_string_pretty(&answer)?),
        }
        return Ok(());
    }
    let trace = diagnosis::fetch_diagnosis(session, kind, name).await;
    let pod = match &trace {
        Ok(found) => diagnosis::most_relevant_pod(&found.trace).map(str::to_owned),
        Err(_) if kind.kind == "Pod" || target::selector_of(&object).is_some() => {
            Some(pod_name_for_target(session, &target).await?)
        }
        Err(_) => None,
    };
    if let Some(pod) = &pod {
        let mut explanation: Explanation =
            serde_json::from_value(fetch_scheduling_explanation(session, pod).await?).context(
                "cannot parse the server's response, because the server has another version; \
                 try -o json",
            )?;
        // If the object's trace has found a failure, hide the table with the scheduler's scores for
        // the nodes. The table would distract from the failure.
        if trace.as_ref().is_ok_and(|found| found.trace.state == State::Failed) {
            explanation.ranking.clear();
        }
        println!("{}", render_scheduling_explanation(pod, &explanation));
    }
    match trace {
        Ok(found) => print!("{}", diagnosis::render_diagnosis(&found)),
        Err(error) if pod.is_some() => {
            let cause = match errors::api_status_of(&error) {
                Some(status) => status.message.clone(),
                None => error.to_string(),
            };
            println!("Nothing else was checked: {cause}");
        }
        Err(error) => {
            let losses = lost_volumes::describe(session, kind, name).await;
            let conditions = diagnosis::render_conditions_table(&object);
            if losses.is_empty() && conditions.is_none() {
                return Err(error);
            }
            print!("{}{losses}", conditions.unwrap_or_default());
        }
    }
    Ok(())
}

async fn pod_name_for_target(session: &Session, target: &str) -> anyhow::Result<String> {
    let pod = target::find_best_pod(session, target, PodPurpose::Logs).await?;
    Ok(pod["metadata"]["name"].as_str().context("the pod has no name")?.to_owned())
}

async fn fetch_scheduling_explanation(session: &Session, pod: &str) -> anyhow::Result<Value> {
    let pods = session.kinds().await?.find("pods")?;
    match session.get(&format!("{}/scheduling", pods.object_path(&session.namespace, pod))).await {
        Err(error) if errors::is_unknown_path(&error) => {
            bail!(
                "the server cannot explain decisions of its scheduler; it is either not a Skiff \
                 server or too old"
            )
        }
        answer => answer,
    }
}

fn render_scheduling_explanation(pod: &str, explanation: &Explanation) -> String {
    let state = match explanation.verdict {
        Verdict::Scheduled => "is scheduled",
        Verdict::Unschedulable if explanation.fitting > 0 => {
            "is pending: one of its claims cannot get a volume"
        }
        Verdict::Unschedulable => "is pending: no node fits",
        Verdict::Schedulable => "is pending: it is about to be scheduled",
        Verdict::Preempting => "is pending: other pods are terminating to make room for it",
        Verdict::Gated => "is pending: it has scheduling gates",
        Verdict::Ignored => "has no node",
    };
    let mut text = format!("Pod {pod} {state}.\n{}\n", explanation.message);
    if let Some(first) = explanation.ranking.first() {
        let mut rows = vec![vec!["NODE".to_owned(), "SCORE".to_owned()]];
        rows[0].extend(first.points.iter().map(|rule| match rule.weight {
            1 => rule.plugin.clone(),
            weight => format!("{weight}×{}", rule.plugin),
        }));
        for node in &explanation.ranking {
            let mut row = vec![node.name.clone(), node.score.to_string()];
            row.extend(node.points.iter().map(|rule| rule.points.to_string()));
            rows.push(row);
        }
        text.push_str(&format!("\n{}", align_columns(&rows)));
    }
    if !explanation.refused.is_empty() {
        let mut rows = vec![["NODE", "FILTER", "REASON"].map(str::to_owned).to_vec()];
        for node in explanation.refused.iter().take(MAX_SHOWN_NODES) {
            for (index, reason) in node.reasons.iter().enumerate() {
                let name = if index == 0 { node.name.clone() } else { String::new() };
                rows.push(vec![name, reason.plugin.clone(), reason.message.clone()]);
            }
        }
        text.push_str(&format!("\n{}", align_columns(&rows)));
        if let Some(more) =
            explanation.refused.len().checked_sub(MAX_SHOWN_NODES).filter(|more| *more > 0)
        {
            text.push_str(&format!("… and {more} more nodes; -o json shows all\n"));
        }
    }
    if !explanation.changes.is_empty() {
        text.push_str("\nIt could run after one of these changes:\n");
        for change in &explanation.changes {
            text.push_str(&format!("- {change}\n"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_pending_pod_lists_each_node_with_its_filters() {
        let reason = |plugin: &str, message: &str| json!({"plugin": plugin, "message": message, "change": "x"});
        let why = json!({
            "verdict": "Unschedulable", "message": "0/2 nodes are available.",
            "refused": [
                {"name": "a", "reasons": [reason("NodeResourcesFit", "Insufficient cpu"), reason("NodeAffinity", "no match")]},
                {"name": "b", "reasons": [reason("NodeUnschedulable", "cordoned")]},
            ],
            "changes": ["on b: uncordon it"],
        });
        let expected = "\
Pod web is pending: no node fits.
0/2 nodes are available.

NODE   FILTER              REASON
a      NodeResourcesFit    Insufficient cpu
       NodeAffinity        no match
b      NodeUnschedulable   cordoned

It could run after one of these changes:
- on b: uncordon it
";
        assert_eq!(
            render_scheduling_explanation("web", &serde_json::from_value(why).unwrap()),
            expected
        );
    }

    #[test]
    fn a_scheduled_pod_shows_the_scores() {
        let points = |points| {
            json!([{"plugin": "NodeResourcesFit", "weight": 1, "points": points},
            {"plugin": "NodeAffinity", "weight": 2, "points": 0}])
        };
        let why = json!({
            "verdict": "Scheduled", "message": "Node a won.", "node": "a",
            "ranking": [{"name": "a", "score": 90, "points": points(90)}, {"name": "b", "score": 7, "points": points(7)}],
        });
        let expected = "\
Pod web is scheduled.
Node a won.

NODE   SCORE   NodeResourcesFit   2×NodeAffinity
a      90      90                 0
b      7       7                  0
";
        assert_eq!(
            render_scheduling_explanation("web", &serde_json::from_value(why).unwrap()),
            expected
        );
    }
}
