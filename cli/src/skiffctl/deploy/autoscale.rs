//! `autoscale`: creates a HorizontalPodAutoscaler for a workload.

use anyhow::bail;
use clap::Args;
use serde_json::{Value, json};
use skiff_api::untyped::Place as _;

use crate::skiffctl::args::WriteObjectArgs;
use crate::skiffctl::shared::connect::{Session, warn};
use crate::skiffctl::shared::select::SelectArgs;
use crate::skiffctl::shared::target::{self, ObjectSource};
use crate::skiffctl::shared::write::{ResultPrinter, create};

/// The arguments of `skiffctl autoscale`.
#[derive(Debug, Args)]
pub(crate) struct AutoscaleArgs {
    /// The workload to autoscale, as TYPE NAME or TYPE/NAME
    targets: Vec<String>,
    #[command(flatten)]
    select: SelectArgs,
    #[command(flatten)]
    write: WriteObjectArgs,
    /// Minimum number of replicas [default: 1]
    #[arg(long, allow_negative_numbers = true)]
    min: Option<i64>,
    /// Maximum number of replicas
    #[arg(long, allow_negative_numbers = true)]
    max: i64,
    /// Target average CPU usage, in percent of the CPU request [default: 80, unless --memory is
    /// set]
    #[arg(long, allow_negative_numbers = true, conflicts_with = "cpu")]
    cpu_percent: Option<i64>,
    /// Target average CPU usage, as a share of the request (80%) or a quantity (500m); a number
    /// without a unit means millicores
    #[arg(long)]
    cpu: Option<String>,
    /// Target average memory usage, as a share of the request (70%) or a quantity (500Mi)
    #[arg(long)]
    memory: Option<String>,
    /// Name of the autoscaler [default: the workload's name]
    #[arg(long)]
    name: Option<String>,
}

pub(crate) async fn run(session: &Session, args: AutoscaleArgs) -> anyhow::Result<()> {
    let report = ResultPrinter::new(&args.write)?;
    let kind = session.kinds().await?.find("horizontalpodautoscalers.v2.autoscaling")?;
    for workload in
        target::find_objects(session, &args.targets, &args.select, ObjectSource::Server).await?
    {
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
                    "the value has no unit, so --{resource}={wanted} is read as \
                     {wanted}{default_unit}, as in kubectl, and not as a number of {base_unit}; \
                     add a unit or % to the value"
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
