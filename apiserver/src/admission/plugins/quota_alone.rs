//! QuotaAlone: warns a test suite that `--api-only` enforces its ResourceQuota.
//!
//! kube-apiserver enforces `status.hard`, which no controller fills in envtest.

use serde_json::Value;

use crate::admission::{Attributes, Plugin};
use crate::error::ApiError;

pub(crate) struct QuotaAlone;

impl Plugin for QuotaAlone {
    fn validate(&self, request: &Attributes<'_>, _: &Value) -> Result<(), ApiError> {
        if request.creates("", "resourcequotas") {
            request.recorder.warn(
                "unlike envtest, --api-only enforces this quota; make the fixtures fit it, or put \
                 them in another namespace",
            );
        }
        Ok(())
    }
}
