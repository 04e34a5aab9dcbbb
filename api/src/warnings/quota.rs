//! Warnings about ResourceQuotas.

use serde_json::Value;

use super::Warnings;
use crate::quantity::Quantity;

/// Warns about a quota for requests that the quota for limits puts out of reach.
pub(crate) fn resource_quota(quota: &Value, warnings: &mut Warnings) {
    let hard = |name: String| {
        let amount: Quantity = quota["spec"]["hard"][&name].as_str()?.parse().ok()?;
        Some((format!("{name} ({amount})"), amount))
    };
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let short = hard(resource.to_owned()).filter(|_| matches!(resource, "cpu" | "memory"));
        if let Some((requests, wanted)) = hard(format!("requests.{resource}")).or(short)
            && let Some((limits, allowed)) = hard(format!("limits.{resource}"))
            && wanted > allowed
        {
            warnings.add(format!("ResourceQuota {requests} should be less than {limits}"));
        }
    }
}
