//! `autoscale`: creates a HorizontalPodAutoscaler for a workload.

use anyhow::bail;
use clap::Args;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::WriteArgs;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target;
use crate::skiffctl::shared::write::{ResultPrinter, create};

/// The arguments of `skiffctl autoscale`.
#[derive(Debug, Args)]
pub(crate) struct AutoscaleArgs {
    /// TYPE NAME or TYPE/NAME
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteArgs,
    /// Fewest replicas [default: 1]
    #[arg(long, allow_negative_numbers = true)]
    min: Option<i64>,
    /// Most replicas
    #[arg(long, allow_negative_numbers = true)]
    max: i64,
    /// Average use of the requested CPU to aim for, in percent [default: 80 without --memory]
    #[arg(long, allow_negative_numbers = true, conflicts_with = "cpu")]
    cpu_percent: Option<i64>,
    /// Average use of CPU to aim for, as 80% of the request or a quantity such as 500m; a bare
    /// number counts millicores
    #[arg(long)]
    cpu: Option<String>,
    /// Average use of memory to aim for, as 70% of the request or a quantity such as 500Mi
    #[arg(long)]
    memory: Option<String>,
    /// The autoscaler's name [default: the workload's]
    #[arg(long)]
    name: Option<String>,
}

pub(crate) async fn run(session: &Session, args: AutoscaleArgs) -> anyhow::Result<()> {
    let report = ResultPrinter::new(&args.write)?;
    let kind = session.kinds().await?.find("horizontalpodautoscalers.v2.autoscaling")?;
    for workload in target::find_objects(session, &args.targets, &args.select, false).await? {
        if !workload.kind.subresources.iter().any(|subresource| subresource == "scale") {
            bail!("cannot autoscale a {}: it has no number of replicas", workload.kind.kind);
        }
        let reference = json!({"apiVersion": workload.kind.api_version(), "kind": workload.kind.kind, "name": workload.name()});
        let autoscaler = plan_autoscaler(&args, reference, workload.name())?;
        let created =
            create(session, &args.write, "autoscale", kind, &workload.namespace, autoscaler)
                .await?;
        report.print_result(kind, created, "autoscaled")?;
    }
    Ok(())
}

/// Builds the HorizontalPodAutoscaler. `reference` identifies the workload, and `name` is the
/// workload's name.
fn plan_autoscaler(args: &AutoscaleArgs, reference: Value, name: &str) -> anyhow::Result<Value> {
    if args.max < 1 {
        bail!("--max={} must be at least 1, max: {}", args.max, args.max);
    }
    if args.min.is_some_and(|min| min > args.max) {
        bail!("--max={} must be larger or equal to --min={}", args.max, args.min.unwrap_or(0));
    }
    let mut metrics = Vec::new();
    let percent =
        args.cpu_percent.filter(|percent| *percent > 0).map(|percent| format!("{percent}%"));
    let cpu = args.cpu.clone().or(percent);
    for (resource, default_unit, base_unit, wanted) in
        [("cpu", "m", "cores", cpu), ("memory", "Mi", "bytes", args.memory.clone())]
    {
        let Some(wanted) = wanted else { continue };
        let target = match wanted.strip_suffix('%').map(str::parse::<i64>) {
            Some(Ok(percent)) => json!({"type": "Utilization", "averageUtilization": percent}),
            Some(Err(_)) => bail!("{wanted:?} is not a percentage"),
            None if wanted.parse::<f64>().is_ok() => {
                warn(&format!(
                    "--{resource}={wanted} means {wanted}{default_unit}, as in kubectl, not {base_unit}; add a unit or %"
                ));
                json!({"type": "AverageValue", "averageValue": format!("{wanted}{default_unit}")})
            }
            None => json!({"type": "AverageValue", "averageValue": wanted}),
        };
        metrics.push(json!({"type": "Resource", "resource": {"name": resource, "target": target}}));
    }
    let mut spec =
        json!({"scaleTargetRef": reference, "maxReplicas": args.max, "metrics": metrics});
    if let Some(min) = args.min.filter(|min| *min > 0) {
        spec.put(&["minReplicas"], min);
    }
    Ok(json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": args.name.as_deref().unwrap_or(name)}, "spec": spec
    }))
}
