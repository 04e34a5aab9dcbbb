//! Converts timestamps to the form in which API objects store them.

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// Converts a timestamp to the API's `Time`, and drops the fraction of a second.
pub(crate) fn to_api_time(timestamp: Timestamp) -> Time {
    Time(Timestamp::from_second(timestamp.as_second()).unwrap_or(timestamp))
}
