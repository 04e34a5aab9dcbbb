//! Warnings about ResourceQuotas.

use serde_json::Value;

use super::Warnings;
use crate::quantity::Quantity;

/// Warns if a ResourceQuota allows more requests than limits for a resource, for example if
/// `requests.cpu` is higher than `limits.cpu`. A pod's request cannot exceed its limit, so pods
/// could never use the whole quota for requests.
pub(crate) fn warn_if_quota_requests_exceed_limits(quota: &Value, warnings: &mut Warnings) {
    let hard_quota = |name: String| {
        let amount: Quantity = quota["spec"]["hard"][&name].as_str()?.parse().ok()?;
        Some((format!("{name} ({amount})"), amount))
    };
    for resource in ["cpu", "memory", "storage", "ephemeral-storage"] {
        let without_prefix =
            hard_quota(resource.to_owned()).filter(|_| matches!(resource, "cpu" | "memory"));
        if let Some((requests, requests_amount)) =
            hard_quota(format!("requests.{resource}")).or(without_prefix)
            && let Some((limits, limits_amount)) = hard_quota(format!("limits.{resource}"))
            && requests_amount > limits_amount
        {
            warnings.add(format!("ResourceQuota {requests} should be less than {limits}"));
        }
    }
}
